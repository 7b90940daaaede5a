"""The client's side of a Watch stream, which members and proxies share."""
