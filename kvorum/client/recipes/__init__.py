"""Coordination recipes: locks, elections, barriers, queues, STM, mirroring and service naming."""
