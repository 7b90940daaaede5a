{{- include "kvorum.render" (list . "kvorum.objects.backup") }}
{{- define "kvorum.objects.backup" }}
{{- if .Values.backup.url }}
{{- $labels := include "kvorum.labels" (list . "backup") }}
{{- if and (hasPrefix "/" .Values.backup.url) (not .Values.backup.claim) }}
{{- fail "a directory in backup.url requires backup.claim" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "kvorum.name" . }}-backup
  labels: {{ $labels }}
spec:
  # A new writer fences the previous one, and Kubernetes would restart that.
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      containers:
        - name: backup
          {{- include "kvorum.container" . | nindent 10 }}
          resources: {{ toJson .Values.backup.resources }}
          command: [kvorumctl, backup, follow]
          args:
            - {{ printf "--to=%s" .Values.backup.url | quote }}
            - --listen-metrics=0.0.0.0:2381
            - --verify-interval=24h
            {{- if .Values.backup.keySecret }}
            - --encryption-key-file=/keys/keys
            {{- end }}
            {{- range .Values.backup.args }}
            - {{ quote . }}
            {{- end }}
          {{- with .Values.backup.envSecret }}
          envFrom: [{secretRef: {name: {{ . }}}}]
          {{- end }}
          env:
            {{- include "kvorum.adminEnv" (list . (include "kvorum.name" .)) | nindent 12 }}
          ports:
            - {name: metrics, containerPort: 2381}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 5
          volumeMounts:
            - {name: admin, mountPath: /admin}
            {{- include "kvorum.backupMounts" . | nindent 12 }}
      volumes:
        - {{ include "kvorum.certificate" (list . "admin") }}
        {{- include "kvorum.backupVolumes" . | nindent 8 }}
{{- end }}
{{- end }}
