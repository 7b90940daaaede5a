"""The client's KV, lease, auth, cluster and maintenance methods."""
