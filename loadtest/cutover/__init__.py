"""Checks and measures a cutover between clusters, as Go clients see it."""
