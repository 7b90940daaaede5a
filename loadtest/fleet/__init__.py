"""Fleets of watching agents on etcd's Go client."""
