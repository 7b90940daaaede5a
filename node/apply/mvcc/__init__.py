"""The multi-version (MVCC) key-value store on RocksDB."""
