"""The calls that the proxy makes on its own behalf."""
