"""Identifies the proxy's callers, checks their permissions, and logs their calls."""
