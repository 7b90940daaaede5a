"""`kvorumctl`, the command-line client: etcdctl's commands, flags and output, plus some extensions."""
