"""Proxy mode (--proxy): one process that forwards HTTP/1.1 requests to the members of a cluster."""
