"""The blocking client, built on the asyncio client."""

from kvorum.client.blocking.client import Client as Client  # its path in releases up to 0.3
