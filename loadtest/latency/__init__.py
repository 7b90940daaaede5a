"""Benchmarks of one client's latency beside a heavy load. `runner.py` lists the cases."""
