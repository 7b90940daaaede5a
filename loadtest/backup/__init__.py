"""The benchmark of the continuous backup and the audit log: `make backup`."""
