"""The lifecycle of a member's processes: supervisor, children, listeners and restarts."""
