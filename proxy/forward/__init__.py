"""Forwards the calls of the proxy's clients to a member, and their responses back."""
