"""Continuous backup and point-in-time recovery, behind `kvorumctl backup`. See docs/internals/backup.md.

A backup is a set of immutable objects in a directory or bucket. It holds snapshots of the source cluster (*bases*) and
the watch events between them (*changes*), so that any revision of any keyspace can be rebuilt.

- The format: `layout.py`, `manifests.py`, `clock.py` and `stores/`.
- Reading the source: `follow.py` starts everything, `keyspace.py` tracks one keyspace, and `recorder.py` is its watch.
- Checking the source: `origin.py` and `comparison.py` for a cluster, and `continuity.py` for a keyspace.
- Writing: `writer.py` commits, and `bases.py` uploads snapshots.
- Deleting: `retention.py` decides, `pruner.py` deletes, and `space.py` handles a full store.
- Reading the backup: `reader.py`, `replay.py`, `moment.py`, `export.py`, `verify.py` and `salvage.py`.
"""
