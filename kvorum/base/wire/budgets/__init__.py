"""Keeps the memory that clients make a server hold within its shares (`kvorum/base/runtime/memory.py`)."""
