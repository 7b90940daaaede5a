{{- include "kvorum.render" (list . "kvorum.objects.snapshots") }}
{{- define "kvorum.objects.snapshots" }}
{{- if .Values.snapshots.schedule }}
{{- $labels := include "kvorum.labels" (list . "snapshot") }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "%s-snapshots" (include "kvorum.name" .)) }}
{{- $isOwned := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $claim) .Release.Name }}
{{- if and $isOwned (eq (dig "status" "phase" "" $claim) "Bound") }}
# Chart 1.0 created this claim, and Helm 3 can roll back to that chart only while the claim stays in the release.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim.metadata.name }}
  labels: {{ $labels }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  {{- include "kvorum.claim" (list . .Values.snapshots.size) | nindent 2 }}
{{- else if ne (dig "spec" "resources" "requests" "storage" "" $claim) .Values.snapshots.size }}
# A claim among the manifests could be pruned. It may also stay unbound until the first snapshot, which fails --wait.
{{ include "kvorum.job" (list . "claim" (include "kvorum.hook" (list "pre-install,pre-upgrade" 0))) }}
          args: [{{ include "kvorum.claimFlag" (list . "snapshot" .Values.snapshots.size) }}]
          {{- include "kvorum.hookAccess" . }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "kvorum.name" . }}-snapshot
  labels: {{ $labels }}
spec:
  schedule: {{ quote .Values.snapshots.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{ $labels }}
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels: {{ $labels }}
        spec:
          restartPolicy: Never
          containers:
            - name: snapshot
              {{- include "kvorum.container" . | nindent 14 }}
              resources: {{ include "kvorum.jobResources" . }}
              command: [kvorum-snapshot, /snapshots, {{ quote .Values.snapshots.retention }}]
              env:
                {{- include "kvorum.adminEnv" (list . (include "kvorum.name" .)) | nindent 16 }}
              volumeMounts: [{name: admin, mountPath: /admin}, {name: snapshots, mountPath: /snapshots}]
          volumes:
            - {{ include "kvorum.certificate" (list . "admin") }}
            - {name: snapshots, persistentVolumeClaim: {claimName: {{ include "kvorum.name" . }}-snapshots}}
{{- end }}
{{- end }}
