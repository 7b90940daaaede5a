# A member's configuration, for /etc/kvorum. The keys are the names of its flags. Only `address` differs between members.
address: 10.0.0.10
join: 10.0.0.10,10.0.0.11,10.0.0.12
cluster-secret: /etc/kvorum/cluster.pem
data-dir: /var/lib/kvorum
initial-retention: 8h # the history that a new cluster retains; `kvorumctl cluster update` changes it
