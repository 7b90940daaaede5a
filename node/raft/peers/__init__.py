"""The peer transport: Raft messages over gRPC on the peer URLs."""
