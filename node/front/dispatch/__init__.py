"""Sends requests to the raft and apply processes, and routes their responses back."""
