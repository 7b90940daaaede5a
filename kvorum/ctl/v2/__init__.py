"""The commands of `kvorumctl` under ETCDCTL_API=2."""
