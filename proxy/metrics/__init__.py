"""The proxy's metrics, and their sums over workers."""
