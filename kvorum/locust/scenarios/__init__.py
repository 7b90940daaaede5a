"""The scenarios that need only endpoints. Each module is a locustfile; `catalog.py` has their options."""
