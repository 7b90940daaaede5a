"""Runs members as child processes of a Python program, for tests and local development. Requires Linux."""

from kvorum.embed.cluster import Cluster
from kvorum.embed.deployment import Deployment
from kvorum.embed.server import Server, StartError

__all__ = ["Cluster", "Deployment", "Server", "StartError"]
