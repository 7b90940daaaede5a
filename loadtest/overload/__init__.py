"""Loads that strain a server's memory or exceed its throughput: `make overload`."""
