"""Applies the replicator to all keyspaces of a cluster: `replica … --all-keyspaces` and `keyspace move --all`.

A *standby* is a cluster that holds a replica of every keyspace of a source cluster. `follow` runs the process that
keeps it current: it polls both catalogs, decides what to do about each name (`plan`), executes that
(`keyspace`) and stores the progress (`reports`). `switch` has the commands that move the clients to the standby, and
`results` collects their outcomes. The rules by which the process deletes a replica are in `plan`.
"""
