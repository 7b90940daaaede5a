"""`kvorumutl`, the offline tool for snapshots and data directories; the counterpart of etcdutl."""
