"""The scenario of `kvorumctl loadtest fleet`, as a locustfile in the checkout."""

from kvorum.locust.scenarios.fleet import Agent, Writer

__all__ = ["Agent", "Writer"]
