"""Proxy namespaces: a client sees only the keys under a prefix, with the prefix removed.

`namespace.py` maps keys and ranges. `kv.py`, `lease.py`, `locks.py` and `auth.py` each rewrite one
service's messages, and `calls.py` applies them to encoded messages by gRPC path.
"""
