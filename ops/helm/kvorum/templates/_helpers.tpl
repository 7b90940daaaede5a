{{/* The labels of a component, which also select its pods. Takes (list $ COMPONENT). */}}
{{- define "kvorum.labels" -}}
{app.kubernetes.io/name: kvorum, app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{/* The name of a certificate's Secret. Takes (list $ ROLE). */}}
{{- define "kvorum.secret" -}}
{{ get (first .).Values.tls.secrets (last .) | default (printf "%s-%s" (first .).Release.Name (last .)) }}
{{- end }}

{{/* The domain of the members' pods. */}}
{{- define "kvorum.domain" -}}
{{ .Release.Name }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The comma-separated names of a Service. Takes (list $ SERVICE). */}}
{{- define "kvorum.hosts" -}}
{{- $name := printf "%s.%s" (last .) (first .).Release.Namespace -}}
{{ last . }},{{ $name }},{{ $name }}.svc,{{ $name }}.svc.{{ (first .).Values.clusterDomain }}
{{- end }}

{{/*
The members' --join list. It does not follow `replicas`, because a change would restart every member: the first three
pods lead a newcomer to the rest. Only `cluster init` needs every listed pod to exist.
*/}}
{{- define "kvorum.join" -}}
{{- $count := 3 }}
{{- if and .Release.IsInstall (eq .Values.bootstrap.from "survivor") }}
{{- $count = max 3 (add1 .Values.bootstrap.survivor) }}
{{- else if .Release.IsInstall }}
{{- $count = min 3 .Values.replicas }}
{{- end }}
{{- range $number := until (int $count) }}
{{- if $number }},{{ end }}{{ $.Release.Name }}-{{ $number }}.{{ include "kvorum.domain" $ }}
{{- end }}
{{- end }}

{{/* The fields that all pods share. They meet the Pod Security Standard `restricted`. */}}
{{- define "kvorum.pod" -}}
{{- $security := dict "runAsNonRoot" true "runAsUser" 10001 "fsGroup" 10001 "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- /* By default, every mount would make all files group-writable. */}}
{{- $_ := set $security "fsGroupChangePolicy" "OnRootMismatch" }}
{{- $defaults := dict "automountServiceAccountToken" false "enableServiceLinks" false "securityContext" $security }}
{{- mergeOverwrite $defaults .Values.pod | toYaml }}
{{- end }}

{{- define "kvorum.container" -}}
image: {{ .Values.image | quote }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* The variables with which kvorumctl acts as root, given the volume below at /admin. Takes (list $ HOST). */}}
{{- define "kvorum.adminEnv" -}}
- {name: KVORUMCTL_ENDPOINTS, value: "https://{{ last . }}:2379"}
- {name: KVORUMCTL_CACERT, value: /admin/ca.crt}
- {name: KVORUMCTL_CERT, value: /admin/tls.crt}
- {name: KVORUMCTL_KEY, value: /admin/tls.key}
{{- end }}

{{/* The volume of a certificate. Takes (list $ ROLE). */}}
{{- define "kvorum.certificate" -}}
{name: {{ last . }}, secret: {secretName: {{ include "kvorum.secret" . }}, defaultMode: 288}}
{{- end }}

{{- define "kvorum.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ last . }}}}
{{- with (first .).Values.storage.className }}
storageClassName: {{ . }}
{{- end }}
{{- end }}

{{/* The mounts and volumes that give access to the continuous backup. */}}
{{- define "kvorum.backupMounts" -}}
- {name: temporary, mountPath: /tmp}
{{- if .Values.backup.claim }}
- {name: backup, mountPath: /backup}
{{- end }}
{{- if .Values.backup.keySecret }}
- {name: keys, mountPath: /keys}
{{- end }}
{{- end }}

{{- define "kvorum.backupVolumes" -}}
- {name: temporary, emptyDir: {}}
{{- with .Values.backup.claim }}
- {name: backup, persistentVolumeClaim: {claimName: {{ . }}}}
{{- end }}
{{- with .Values.backup.keySecret }}
- {name: keys, secret: {secretName: {{ . }}, defaultMode: 288}}
{{- end }}
{{- end }}

{{/* The annotations of a hook. A failed Job stays, for its log. Takes (list EVENTS WEIGHT). */}}
{{- define "kvorum.hook" -}}
{helm.sh/hook: {{ first . | quote }}, helm.sh/hook-weight: {{ last . | quote }}, helm.sh/hook-delete-policy: "before-hook-creation,hook-succeeded"}
{{- end }}

{{/* A Job that runs a step of chart_jobs.py, up to its container's arguments. Takes (list $ STEP ANNOTATIONS). */}}
{{- define "kvorum.job" -}}
{{- $root := first . }}
{{- $step := index . 1 -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $root.Release.Name }}-{{ $step }}
  labels: {{ include "kvorum.labels" (list $root $step) }}
  annotations: {{ last . }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ include "kvorum.labels" (list $root $step) }}
    spec:
      {{- include "kvorum.pod" $root | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: {{ $step }}
          {{- include "kvorum.container" $root | nindent 10 }}
          resources: {requests: {cpu: 100m, memory: 128Mi}}
          command:
            - python
            - -u
            - /opt/kvorum/bin/chart_jobs.py
            - --name={{ $root.Release.Name }}
            - --domain={{ include "kvorum.domain" $root }}
            - --replicas={{ $root.Values.replicas }}
            - --timeout={{ int $root.Values.timeoutSeconds }}
            - {{ $step }}
{{- end }}

{{/* The volume with which a hook calls the Kubernetes API, at /api. */}}
{{- define "kvorum.apiVolume" -}}
name: api
projected:
  sources:
    - serviceAccountToken: {path: token}
    - configMap: {name: kube-root-ca.crt}
    - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end }}
