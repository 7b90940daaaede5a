"""The scenario of `kvorumctl loadtest lease_keep_alive`, as a locustfile in the checkout."""

from kvorum.locust.scenarios.lease_keep_alive import Holder

__all__ = ["Holder"]
