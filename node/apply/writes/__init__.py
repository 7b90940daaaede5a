"""The path of log entries into the store."""
