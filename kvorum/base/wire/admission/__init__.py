"""Admission: decides which calls of a server's clients proceed, wait or are rejected. It does no I/O.

`pool.py` has the rule for memory, and `shedding.py` the one for deadlines. `gate.py` applies both to a connection.
"""
