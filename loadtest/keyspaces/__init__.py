"""Fault rounds and benchmarks of tenants with keyspaces."""
