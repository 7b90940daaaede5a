"""The scenario of `kvorumctl loadtest kubernetes_mix`, as a locustfile in the checkout."""

from kvorum.locust.scenarios.kubernetes_mix import Informer, Node

__all__ = ["Informer", "Node"]
