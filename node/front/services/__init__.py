"""The gRPC services of etcd's API, except Watch."""
