"""The state of a cluster at a glance, for `kvorumctl cluster status` and the console. Pure."""
