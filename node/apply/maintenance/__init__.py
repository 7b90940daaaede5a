"""Background work that keeps the store healthy."""
