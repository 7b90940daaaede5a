"""The proxy's cache of responses to serializable reads."""
