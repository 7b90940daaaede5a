{{- if .Values.snapshots.schedule }}
{{- $labels := include "kvorum.labels" (list . "snapshot") }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-snapshots
  labels: {{ $labels }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  {{- include "kvorum.claim" (list . .Values.snapshots.size) | nindent 2 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-snapshot
  labels: {{ $labels }}
spec:
  schedule: {{ quote .Values.snapshots.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels: {{ $labels }}
        spec:
          {{- include "kvorum.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: snapshot
              {{- include "kvorum.container" . | nindent 14 }}
              resources: {requests: {cpu: 100m, memory: 128Mi}}
              command: [kvorum-snapshot, /snapshots, {{ quote .Values.snapshots.retention }}]
              env:
                {{- include "kvorum.adminEnv" (list . .Release.Name) | nindent 16 }}
              volumeMounts: [{name: admin, mountPath: /admin}, {name: snapshots, mountPath: /snapshots}]
          volumes:
            - {{ include "kvorum.certificate" (list . "admin") }}
            - {name: snapshots, persistentVolumeClaim: {claimName: {{ .Release.Name }}-snapshots}}
{{- end }}
