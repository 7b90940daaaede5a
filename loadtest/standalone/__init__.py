"""Benchmarks that run on their own, outside `make bench`."""
