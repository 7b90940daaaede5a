"""A seeded search for the request that causes the longest step: `python -m tests.worst_step --help`."""
