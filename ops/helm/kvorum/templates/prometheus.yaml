{{- include "kvorum.render" (list . "kvorum.objects.prometheus") }}
{{- define "kvorum.objects.prometheus" }}
{{- if .Values.prometheus.scrape }}
{{- /* The alerts and the dashboard select these jobs, and group by `cluster`. */}}
{{- range $component, $job := dict "member" "etcd" "proxy" "kvorum-proxy" "backup" "kvorum-backup" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "kvorum.name" $ }}-{{ $component }}
  labels: {{ toJson $.Values.prometheus.labels }}
spec:
  selector: {matchLabels: {{ include "kvorum.labels" (list $ $component) }}}
  podMetricsEndpoints:
    - port: metrics
      path: {{ ternary "/proxy/metrics" "/metrics" (eq $component "proxy") }}
      relabelings:
        - {targetLabel: job, replacement: {{ $job }}}
        - {targetLabel: cluster, replacement: {{ $.Release.Namespace }}/{{ include "kvorum.name" $ }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
{{- if .Values.prometheus.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "kvorum.name" . }}
  labels: {{ toJson .Values.prometheus.labels }}
spec:
  {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
{{- end }}
