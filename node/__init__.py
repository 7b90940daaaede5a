"""The kvorum server (a cluster member): its processes, the links between them, and startup."""
