"""Read-only requests, which bypass the Raft log."""
