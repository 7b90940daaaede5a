"""Snapshot transfer from the leader to lagging followers: checkpoint selection, streaming and spooling."""
