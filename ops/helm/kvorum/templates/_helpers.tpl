{{- define "kvorum.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* Not empty if Helm itself applies the chart. Even an empty list has fields, but `helm template` looks nothing up. */}}
{{- define "kvorum.isHelm" -}}
{{ if lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}yes{{ end }}
{{- end }}

{{- define "kvorum.valuesHash" -}}
{{ list .Chart.Version .Values | toJson | sha256sum | trunc 16 }}
{{- end }}

{{/* The labels of a component, which also select its pods. Takes (list $ COMPONENT). */}}
{{- define "kvorum.labels" -}}
{app.kubernetes.io/name: kvorum, app.kubernetes.io/instance: {{ include "kvorum.name" (first .) | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{/* The name of a certificate's Secret. Takes (list $ ROLE). */}}
{{- define "kvorum.secret" -}}
{{ get (first .).Values.tls.secrets (last .) | default (printf "%s-%s" (include "kvorum.name" (first .)) (last .)) }}
{{- end }}

{{/* The domain of the members' pods. */}}
{{- define "kvorum.domain" -}}
{{ include "kvorum.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The comma-separated DNS names of a Service or a pod. Takes (list $ HOST). */}}
{{- define "kvorum.dnsNames" -}}
{{- $name := printf "%s.%s" (last .) (first .).Release.Namespace -}}
{{ last . }},{{ $name }},{{ $name }}.svc,{{ $name }}.svc.{{ (first .).Values.clusterDomain }}
{{- end }}

{{/* A Service's names, and those of every --certificate-hosts in `args`. Takes (list $ SERVICE). */}}
{{- define "kvorum.hosts" -}}
{{- $hosts := include "kvorum.dnsNames" . | splitList "," }}
{{- range (first .).Values.args }}
{{- if regexMatch "^--?certificate-hosts=" . }}
{{- $hosts = concat $hosts (regexReplaceAll "^[^=]*=" . "" | splitList ",") }}
{{- end }}
{{- end }}
{{- $trimmed := list }}
{{- range $hosts }}
{{- $trimmed = append $trimmed (trim . | trimSuffix ".") }}
{{- end }}
{{- compact $trimmed | uniq | join "," }}
{{- end }}

{{/* The Service for clients. Takes (list $ NAME COMPONENT SETTINGS). */}}
{{- define "kvorum.service" -}}
{{- $labels := include "kvorum.labels" (list (first .) (index . 2)) }}
{{- $settings := last . | default dict -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ index . 1 }}
  labels: {{ $labels }}
  {{- with $settings.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $settings.type | default "ClusterIP" }}
  selector: {{ $labels }}
  ports:
    - {name: client, port: 2379}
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
{{- if $number }},{{ end }}{{ include "kvorum.name" $ }}-{{ $number }}.{{ include "kvorum.domain" $ }}
{{- end }}
{{- end }}

{{- define "kvorum.jobResources" -}}
{{ (.Values.jobs | default dict).resources | default (dict "requests" (dict "cpu" "100m" "memory" "128Mi")) | toJson }}
{{- end }}

{{- define "kvorum.container" -}}
image: {{ required "image is required" .Values.image | quote }}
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

{{/* The flag that describes a claim to the Job that creates it. Takes (list $ COMPONENT SIZE). */}}
{{- define "kvorum.claimFlag" -}}
{{- $labels := include "kvorum.labels" (initial .) | fromYaml }}
{{- dict "labels" $labels "spec" (include "kvorum.claim" . | fromYaml) | toJson | printf "--claim=%s" | quote }}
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

{{/* A container that runs a step of chart_jobs.py. Takes (list $ STEP). */}}
{{- define "kvorum.step" -}}
{{- $root := first . -}}
name: {{ last . }}
{{ include "kvorum.container" $root }}
resources: {{ include "kvorum.jobResources" $root }}
command:
  - python
  - -u
  - /opt/kvorum/bin/chart_jobs.py
  - --name={{ include "kvorum.name" $root }}
  - --domain={{ include "kvorum.domain" $root }}
  - --replicas={{ $root.Values.replicas }}
  - --timeout={{ int $root.Values.timeoutSeconds }}
  - {{ last . }}
{{- end }}

{{/* The Job of a step, up to the first entries of its container's `env`. Takes (list $ STEP ANNOTATIONS). */}}
{{- define "kvorum.job" -}}
{{- $root := first . }}
{{- $component := index . 1 | trimPrefix "start-" -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "kvorum.name" $root }}-{{ $component }}
  labels: {{ include "kvorum.labels" (list $root $component) }}
  annotations: {{ last . }}
spec:
  # The next sync repeats a failed hook, but no other Job.
  backoffLimit: {{ ternary 20 0 (eq $component "init") }}
  template:
    metadata:
      labels: {{ include "kvorum.labels" (list $root $component) }}
    spec:
      restartPolicy: {{ ternary "OnFailure" "Never" (eq $component "init") }}
      containers:
        - {{- include "kvorum.step" (initial .) | nindent 10 }}
          env:
            - {name: CHART_VALUES, value: {{ include "kvorum.valuesHash" $root | quote }}}
            - {name: CHART_METADATA, value: {{ include "kvorum.commonMetadata" $root | quote }}}
{{- end }}

{{- define "kvorum.commonMetadata" -}}
{{ dict "labels" (.Values.commonLabels | default dict) "annotations" (.Values.commonAnnotations | default dict) | toJson }}
{{- end }}

{{/* The end of a Job that calls only the Kubernetes API. */}}
{{- define "kvorum.hookAccess" }}
          volumeMounts: [{name: api, mountPath: /api}]
      serviceAccountName: {{ include "kvorum.name" . }}-hooks
      volumes:
        - {{- include "kvorum.apiVolume" . | nindent 10 }}
{{- end }}

{{/* An account with access to the bootstrap record. More rules may follow. Takes (list $ SUFFIX ANNOTATIONS). */}}
{{- define "kvorum.account" -}}
{{- $name := printf "%s-%s" (include "kvorum.name" (first .)) (index . 1) -}}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}, annotations: {{ last . }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ $name }}, annotations: {{ last . }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ (first .).Release.Namespace | quote }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}, annotations: {{ last . }}}
rules:
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ include "kvorum.name" (first .) }}-bootstrap], verbs: [get, patch]}
  - {apiGroups: [apps], resources: [controllerrevisions], verbs: [list]}
{{- end }}

{{/* The volume with which a hook calls the Kubernetes API, at /api. */}}
{{- define "kvorum.apiVolume" -}}
name: api
projected:
  sources:
    - serviceAccountToken: {path: token}
    - configMap: {name: kube-root-ca.crt}
    - downwardAPI: {items: [{path: namespace, fieldRef: {apiVersion: v1, fieldPath: metadata.namespace}}]}
{{- end }}
