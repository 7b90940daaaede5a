# The manual is docs/operations/kubernetes.md. NAME is the name of the release.

enabled: true # false renders nothing; a parent chart can use it as its condition
fullnameOverride: "" # replaces NAME; choose it at the install
image: "" # required; built from ops/container/Containerfile
replicas: 3
# More flags for the members; your list replaces this one. This exact flag applies only while the cluster stores no
# retention, whereas any other flag wins over the cluster's setting.
args: [--auto-compaction-retention=8]
resources:
  requests: {cpu: "1", memory: 1Gi}
storage:
  size: 16Gi
  className: "" # the cluster's default
affinity: {} # replaces the members' default, which prefers separate nodes
pod: {} # more fields for every pod's spec, such as imagePullSecrets, nodeSelector or tolerations
clusterDomain: cluster.local
timeoutSeconds: 270 # how long a job of the chart waits for the cluster; keep it below helm's --timeout

commonLabels: {} # for every object and pod, except the claims that the StatefulSet creates
commonAnnotations: {} # likewise
podLabels: {}
podAnnotations: {}

# These reach every pod but the hooks that run before the release's objects exist. The pod that restores gets them.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

service: # for the members' clients; add its external names to args, as --certificate-hosts=HOST,HOST
  type: ClusterIP
  annotations: {}

jobs: # the hooks, the restore and the snapshots
  resources:
    requests: {cpu: 100m, memory: 128Mi}

auth:
  enabled: false # creates the user root and enables authentication; the chart never disables it

apply: # runs `kvorumctl cluster apply` after each install, upgrade and rollback
  file: # the cluster file, as a mapping or as text; see docs/cluster-file.md
  args: [] # more flags, such as --prune

tls:
  # clusterSecret: members issue their certificates from the Secret NAME-cluster, which the install creates if missing.
  # certManager:   cert-manager issues all certificates, from two CAs of this release.
  # existing:      you supply the Secrets below, each with ca.crt, tls.crt and tls.key.
  source: clusterSecret
  secrets: # NAME-member and so on by default
    member: "" # the client port: server and client usage, no common name
    peer: "" # the peer port, from a CA of its own
    admin: "" # a client with the common name root
    proxy: "" # server and client usage, no common name; with proxy.credentials, the URI urn:kvorum:proxy:NAME

proxy:
  replicas: 0
  credentials: false # proxies serve tenants' certificates, forward user names, and report their clients
  args: []
  service:
    type: ClusterIP
    annotations: {}
  resources:
    requests: {cpu: 500m, memory: 256Mi}

backup:
  url: "" # enables the continuous backup: s3://BUCKET/PREFIX, or a directory below /backup
  claim: "" # an existing PersistentVolumeClaim, mounted at /backup
  envSecret: "" # a Secret with the AWS_… variables
  keySecret: "" # a Secret whose entry `keys` encrypts the backup
  args: [] # more flags for `kvorumctl backup follow`
  resources:
    requests: {cpu: 200m, memory: 300Mi}

snapshots:
  schedule: "" # enables snapshots into the claim NAME-snapshots, such as "17 * * * *"
  retention: 48 # a count, or a period such as 7d
  size: 16Gi

prometheus: # both need the Prometheus Operator
  scrape: false
  alerts: false # the rules cover all releases, so enable them in one
  labels: {} # those by which your Prometheus selects PodMonitors and PrometheusRules

# The source of the cluster's data. `helm upgrade` ignores these, and a sync acts on them once.
bootstrap:
  # empty:    a new cluster, unless the release has had one.
  # backup:   the continuous backup at backup.url.
  # snapshot: a file in a PersistentVolumeClaim.
  # survivor: the volume of one member of a cluster that has lost its quorum.
  # none:     the members' volumes.
  from: empty
  time: "" # backup: the moment to restore, the newest by default
  allowIncomplete: false # backup: restore although it lacks a keyspace or its newest writes
  claim: "" # snapshot: NAME-snapshots by default
  file: "" # snapshot: the path within the claim, the newest scheduled snapshot by default
  survivor: 0 # survivor: the number of its pod
  attempt: 1 # raise it to make a sync repeat a restore that it has done
  bumpRevision: 0 # an amount to add to the revision; with 0, the revision derives from the clock
