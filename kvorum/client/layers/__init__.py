"""Wrappers around the client's core: key namespaces and revision ordering."""
