"""Replicated RBAC state and permission checks. Deterministic: no clock, randomness or password hashing."""
