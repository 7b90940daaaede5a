"""Copies of the store: for followers, backups and restores."""
