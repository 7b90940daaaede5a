"""The proxy's command, its processes, and the assembly of a worker's services."""
