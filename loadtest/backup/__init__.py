"""The benchmark of the continuous backup and the audit log: `python -m loadtest backup`."""
