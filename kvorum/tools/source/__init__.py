"""Reads an etcd or kvorum cluster as the *source* of a replication or a backup.

A *keyspace* is what one etcd cluster holds: keys, history, leases and users. A kvorum cluster has a default keyspace
and any number of named ones, which its *catalog* lists. A *copy* is one instance of a keyspace in one cluster.

Start reading at `interfaces`, which has the errors and the `Connection` to a cluster. `operator_client` reads one copy
in a kvorum cluster, and `etcd` offers the same methods for etcd. `catalog` lists the named keyspaces, and `view` keeps
that list current. `batches` and `splitting` cut up watch responses, and `snapshot_file` reads a snapshot.

The replicator uses the same clients for its target. Nothing here decides to freeze, promote or delete a copy. Only
`network` and `snapshot_file` do I/O, so that tests can simulate the clusters.
"""
