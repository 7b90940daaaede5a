{{- include "kvorum.render" (list . "kvorum.objects.proxy") }}
{{- define "kvorum.objects.proxy" }}
{{- if .Values.proxy.replicas }}
{{- $name := printf "%s-proxy" (include "kvorum.name" .) }}
{{- $labels := include "kvorum.labels" (list . "proxy") }}
{{ include "kvorum.service" (list . $name "proxy" .Values.proxy.service) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  replicas: {{ .Values.proxy.replicas }}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      containers:
        - name: proxy
          {{- include "kvorum.container" . | nindent 10 }}
          resources: {{ toJson .Values.proxy.resources }}
          args:
            - grpc-proxy
            - start
            - --endpoints=https://{{ include "kvorum.name" . }}:2379
            - --listen-addr=0.0.0.0:2379
            - --advertise-client-url=https://{{ $name }}.{{ .Release.Namespace }}.svc:2379
            - --metrics-addr=http://0.0.0.0:2381
            # Without pings, a connection to a member whose node has lost power would stay open.
            - --dial-keepalive-time=10s
            - --dial-keepalive-timeout=5s
            {{- if .Values.proxy.credentials }}
            - --credentials=/proxy
            {{- else }}
            - --cacert=/proxy/ca.crt
            - --cert=/proxy/tls.crt
            - --key=/proxy/tls.key
            - --trusted-ca-file=/proxy/ca.crt
            - --cert-file=/proxy/tls.crt
            - --key-file=/proxy/tls.key
            {{- end }}
            {{- range .Values.proxy.args }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: metrics, containerPort: 2381}
          readinessProbe:
            httpGet: {path: /health, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 5
          volumeMounts: [{name: proxy, mountPath: /proxy}, {name: temporary, mountPath: /tmp}]
      {{- $volume := include "kvorum.certificate" (list . "proxy") | fromYaml }}
      {{- if .Values.proxy.credentials }}
      {{- $items := list (dict "key" "ca.crt" "path" "ca.pem") (dict "key" "tls.crt" "path" "proxy.pem") }}
      {{- $items = append $items (dict "key" "tls.key" "path" "proxy.key") }}
      {{- if eq .Values.tls.source "clusterSecret" }}
      {{- $items = append $items (dict "key" "tenant-ca.crt" "path" "tenant-ca.pem") }}
      {{- end }}
      {{- $_ := set $volume.secret "items" $items }}
      {{- end }}
      volumes: [{{ toJson $volume }}, {name: temporary, emptyDir: {}}]
{{- end }}
{{- end }}
