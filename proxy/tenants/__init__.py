"""Multi-tenancy in the proxy: isolates clients in namespaces and enforces their limits.

`namespaces_file.py` parses the configuration, `tenants.py` maps callers to tenants, and `tenant.py` admits calls.
`rate.py` and `usage.py` implement limits, which `shared_usage.py` extends across workers and `shares.py` across
proxies. `tracking.py` measures storage, `tokens.py` maps tokens to users, and `service.py` connects the parts.
"""
