"""Multi-tenancy in the proxy: isolates clients in namespaces or keyspaces, and enforces their limits.

Tenants come from a file (`settings/`) or from the clusters' catalogs (`directory.py`, `routing.py`).
`tenants.py` maps callers to them, and `tokens.py` tokens to users. `tenant.py` has the limits of all tenants, on which
`keyspace_tenant.py` and `prefix` build to admit calls. `rate.py` implements rates, which `shared_usage.py` extends
across workers and `shares.py` across proxies.
"""
