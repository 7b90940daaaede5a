"""The scenario of `kvorumctl loadtest lock_contention`, as a locustfile in the checkout."""

from kvorum.locust.scenarios.lock_contention import Contender

__all__ = ["Contender"]
