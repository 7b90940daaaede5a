"""The apply process's write path, from Raft log entries to the store."""
