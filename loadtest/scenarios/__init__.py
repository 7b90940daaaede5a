"""Locust scenarios, one per file: `make loadtest SCENARIO=NAME`, or `locust -f loadtest/scenarios/NAME.py`."""
