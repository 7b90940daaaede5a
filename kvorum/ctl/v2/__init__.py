"""The commands of `kvorumctl` under ETCDCTL_API=2, and their HTTP client."""
