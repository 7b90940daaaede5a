"""Serves tenants that have a keyspace of their own, at whichever cluster has its active copy."""
