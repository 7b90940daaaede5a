"""etcd's leasing protocol: a proxy or client owns keys, and serves linearizable reads of them from memory."""
