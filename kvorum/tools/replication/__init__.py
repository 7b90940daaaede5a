"""The replicator keeps a replica at the revision of an etcd or kvorum source, and moves the keyspace to it.

A *keyspace* is what one etcd cluster holds: keys, history, leases and users. A kvorum cluster has a default keyspace
and any number of named ones. A *copy* is one instance of a keyspace in one cluster, and its *catalog entry* is the
replicated record of its state. The *source* is the copy that serves clients. A *replica* is a copy that applies the
source's events at the same revisions and rejects clients; the *target* is the cluster that holds it.

Start reading at `follow`, which keeps a replica current, and at `cutover`, which promotes it. `seed` creates a replica,
`move` combines all three steps, and `standby` applies them to all keyspaces of a cluster.

Only `spool` and `metrics` do I/O. The other modules reach clusters through the clients of `kvorum.tools.source` and
take time from the event loop, so that tests can simulate both.
"""
