# A member's settings, all with the values that they have without this file.

# --- the member ---
name: 'default'
data-dir:
wal-dir:
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
listen-client-http-urls:
listen-metrics-urls:
max-wals: 5
max-snapshots: 5
snapshot-count: 10000
snapshot-catchup-entries: 5000
heartbeat-interval: 100
election-timeout: 1000
initial-election-tick-advance: true
pre-vote: true
quota-backend-bytes: 0
backend-bbolt-freelist-type:
backend-batch-interval: 100000000
backend-batch-limit: 10000
max-txn-ops: 128
max-request-bytes: 1572864
max-concurrent-streams: 4294967295
grpc-keepalive-min-time: 5000000000
grpc-keepalive-interval: 7200000000000
grpc-keepalive-timeout: 20000000000
socket-options:
  reuse-port: false
  reuse-address: false

# --- the cluster ---
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
join: []
address: ''
cluster-secret: ''
peer-secret: ''
certificate-hosts: []
repair-interval: 24h
restore-allowed-cn: ""
strict-reconfig-check: true
max-learners: 1
discovery-srv:
discovery-srv-name:
discovery-config:
  token: ''
  client:
    endpoints: []
    dial-timeout: 2000000000
    request-timeout: 5000000000
    keepalive-time: 2000000000
    keepalive-timeout: 6000000000
    secure:
      cert: ''
      key: ''
      cacert: ''
      insecure-transport: true
      insecure-skip-tls-verify: false
    auth:
      username: ''
      password: ''

# --- what versions of old had; documented files have it still ---
discovery:
discovery-proxy:
discovery-fallback: 'proxy'
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
v2-deprecation: write-only
enable-v2: false

# --- who may connect ---
client-transport-security:
  cert-file:
  key-file:
  client-cert-file:
  client-key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
  allowed-cn: []
  allowed-hostname: []
  skip-client-san-verification: false
peer-transport-security:
  cert-file:
  key-file:
  client-cert-file:
  client-key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
  allowed-cn: []
  allowed-hostname: []
  skip-client-san-verification: false
self-signed-cert-validity: 1
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
cors:
host-whitelist:
auth-token: simple
enable-auth: false
bcrypt-cost: 10
auth-token-ttl: 300

# --- log, figures, traces ---
logger: zap
log-level: info
log-format: json
log-outputs: [default]
enable-log-rotation: false
log-rotation-config-json: '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}'
metrics: basic
enable-pprof: false
enable-distributed-tracing: false
distributed-tracing-address: localhost:4317
distributed-tracing-service-name: etcd
distributed-tracing-instance-id:
distributed-tracing-sampling-rate: 0

# --- service ---
enable-grpc-gateway: true
auto-compaction-mode: periodic
auto-compaction-retention: "0"
compaction-batch-limit: 1000
compaction-sleep-interval: 10000000
watch-progress-notify-interval: 600000000000
warning-apply-duration: 100000000
warning-unary-request-duration: 300000000
corrupt-check-time: 0
compact-hash-check-time: 60000000000
downgrade-check-time: 5000000000
bootstrap-defrag-threshold-megabytes: 0
memory-mlock: false
feature-gates: InitialCorruptCheck=false,FastLeaseKeepAlive=true
unsafe-no-fsync: false
force-new-cluster: false
force-new-cluster-bump-revision: clock
