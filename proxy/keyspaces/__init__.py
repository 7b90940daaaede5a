"""Serves the default keyspace at --endpoints, and each named one at whichever cluster has its active copy."""
