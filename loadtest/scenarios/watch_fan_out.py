"""The scenario of `kvorumctl loadtest watch_fan_out`, as a locustfile in the checkout."""

from kvorum.locust.scenarios.watch_fan_out import Watcher, Writer

__all__ = ["Watcher", "Writer"]
