"""Processes and their supervision."""
