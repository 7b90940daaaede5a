"""The scenario of `kvorumctl loadtest mixed_kv`, as a locustfile in the checkout."""

from kvorum.locust.scenarios.mixed_kv import Caller

__all__ = ["Caller"]
