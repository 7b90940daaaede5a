# Scrape jobs for a cluster, its proxies, its gateways and its backup. Fill in your addresses and the `cluster` label,
# which the alerts and the dashboard use.
rule_files: [alerts.yml]

scrape_configs:
  # etcd's dashboards and alerts select jobs with "etcd" in their name. With TLS add `scheme: https` and
  # `tls_config`, or give members a plain HTTP `--listen-metrics-urls`, which also serves keyspaces' metrics.
  - job_name: etcd
    static_configs:
      - targets: ["10.0.0.10:2379", "10.0.0.11:2379", "10.0.0.12:2379"]
        labels: {cluster: main}

  # A proxy with keyspaces or prefix tenants has metrics only at its --metrics-addr.
  - job_name: kvorum-proxy
    metrics_path: /proxy/metrics
    static_configs:
      - targets: ["10.0.0.20:23790"]
        labels: {cluster: main}

  # The gateway's --metrics-addr. Its client port would forward the scrape to a member, whose metrics are dropped.
  - job_name: kvorum-gateway
    static_configs:
      - targets: ["10.0.0.30:23791"]
        labels: {cluster: main}
    metric_relabel_configs:
      - {source_labels: [__name__], regex: "kvorum_gateway_.*", action: keep}

  # `kvorumctl backup follow --listen-metrics`. Remove this job if you have no continuous backup.
  - job_name: kvorum-backup
    static_configs:
      - targets: ["10.0.0.40:2383"]
        labels: {cluster: main}
