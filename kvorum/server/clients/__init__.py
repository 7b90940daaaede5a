"""The list of a server's clients, for `kvorumctl client` and the console.

Nothing is accounted while no one queries, except the leases that are renewed (`renewals.py`). For a query, each front
and proxy worker samples its connections twice (`scan.py`), and the caller merges their lists (`merge.py`).
"""
