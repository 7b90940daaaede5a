{{- include "kvorum.render" (list . "kvorum.objects.bootstrap") }}
{{- define "kvorum.objects.bootstrap" }}
{{- $name := include "kvorum.name" . }}
{{- $bootstrap := .Values.bootstrap }}
{{- /* Every run of `helm template` counts as an install, so the Jobs also consult the ConfigMap NAME-bootstrap. */}}
{{- $from := ternary $bootstrap.from "none" .Release.IsInstall }}
{{- $claims := list }}
{{- if ne $from "none" }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- if and (regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name) (not .metadata.deletionTimestamp) }}
{{- $claims = append $claims .metadata.name }}
{{- end }}
{{- end }}
{{- end }}
{{ include "kvorum.account" (list . "bootstrap" "{}") }}
{{- if eq $from "empty" }}
{{- $record := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-bootstrap" $name) }}
{{- if and $record (not $claims) (not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name)) }}
---
# An operator who has uninstalled a release and deleted its claims starts afresh. This hook replaces the record, and is
# then deleted.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-bootstrap
  annotations: {{ include "kvorum.hook" (list "pre-install" 3) }}
{{- end }}
---
# This cannot be a hook, because a sync and `helm install --wait` run those only once the members are ready.
{{ include "kvorum.job" (list . "init" "{}") }}
            {{- include "kvorum.adminEnv" (list . (printf "%s-0.%s" $name (include "kvorum.domain" .))) | nindent 12 }}
          args: [--once]
          volumeMounts: [{name: api, mountPath: /api}, {name: admin, mountPath: /admin}]
      serviceAccountName: {{ $name }}-bootstrap
      volumes:
        - {{ include "kvorum.certificate" (list . "admin") }}
        - {{- include "kvorum.apiVolume" . | nindent 10 }}
{{- else if ne $from "none" }}
{{- $number := ternary (int $bootstrap.survivor) 0 (eq $from "survivor") }}
{{- $claim := printf "data-%s-%d" $name $number }}
{{- if ge $number (int .Values.replicas) }}
{{- fail "bootstrap.survivor must be less than replicas; scale down after the recovery" }}
{{- end }}
{{- if and (eq $from "backup") (not .Values.backup.url) }}
{{- fail "bootstrap.from=backup requires backup.url" }}
{{- end }}
{{- range .Values.args }}
{{- if regexMatch "^--?(data|wal)-dir=" . }}
{{- fail (printf "the chart restores only into its own data directory: remove %s from args" .) }}
{{- end }}
{{- end }}
{{- /* The Job checks the volumes themselves, but this leaves no failed release behind. */}}
{{- range without $claims (ternary $claim "" (eq $from "survivor")) }}
{{- fail (printf "the claim %s may hold data of the old cluster: delete it, or install under another name" .) }}
{{- end }}
{{- $request := list $from $bootstrap.time $bootstrap.claim $bootstrap.file $number ($bootstrap.attempt | default 1) }}
---
{{ include "kvorum.job" (list . "start-restore" (include "kvorum.hook" (list "pre-install" 2))) }}
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          args:
            - --request={{ toJson $request | sha256sum | trunc 16 }}
            - {{ include "kvorum.claimFlag" (list . "member" .Values.storage.size) }}
            {{- if eq $from "survivor" }}
            - --survivor={{ $number }}
            {{- end }}
            {{- if include "kvorum.isHelm" . }}
            - --again
            {{- end }}
          {{- include "kvorum.hookAccess" . }}
---
# The Job runs pods from this template, each with the claim and the number of one member.
apiVersion: v1
kind: PodTemplate
metadata:
  name: {{ $name }}-restore
  labels: {{ include "kvorum.labels" (list . "restore") }}
  annotations: {{ include "kvorum.hook" (list "pre-install" 1) }}
template:
  metadata:
    labels: {{ include "kvorum.labels" (list . "restore") }}
  spec:
    restartPolicy: Never
    {{- with (.Values.affinity | default dict).nodeAffinity }}
    # A new volume is placed where this pod runs, and its member must be able to follow.
    affinity: {nodeAffinity: {{ toJson . }}}
    {{- end }}
    containers:
      - {{- include "kvorum.step" (list . "restore") | nindent 8 }}
        args:
          - --data-dir=/var/lib/kvorum/data
          {{- with $bootstrap.bumpRevision }}
          - --bump-revision={{ int64 . }}
          {{- end }}
          {{- if eq $from "survivor" }}
          - --survivor
          {{- else if eq $from "snapshot" }}
          - {{ printf "--snapshot=/snapshots/%s" $bootstrap.file | quote }}
          {{- else }}
          - {{ printf "--export=--from=%s" .Values.backup.url | quote }}
          {{- with $bootstrap.time }}
          - {{ printf "--export=--to-time=%s" . | quote }}
          {{- end }}
          {{- if $bootstrap.allowIncomplete }}
          - --allow-incomplete
          {{- end }}
          {{- if .Values.backup.keySecret }}
          - --export=--encryption-key-file=/keys/keys
          {{- end }}
          {{- range .Values.backup.args }}
          {{- if hasPrefix "--encryption-key-file=" . }}
          - {{ printf "--export=%s" . | quote }}
          {{- end }}
          {{- end }}
        {{- with .Values.backup.envSecret }}
        envFrom: [{secretRef: {name: {{ . }}}}]
        {{- end }}
          {{- end }}
        volumeMounts:
          - {name: data, mountPath: /var/lib/kvorum}
          {{- if eq $from "snapshot" }}
          - {name: snapshots, mountPath: /snapshots, readOnly: true}
          {{- else if eq $from "backup" }}
          {{- include "kvorum.backupMounts" . | nindent 10 }}
          {{- end }}
    volumes:
      - {name: data, persistentVolumeClaim: {claimName: {{ $claim }}}}
      {{- if eq $from "snapshot" }}
      - name: snapshots
        persistentVolumeClaim: {claimName: {{ $bootstrap.claim | default (printf "%s-snapshots" $name) }}}
      {{- else if eq $from "backup" }}
      {{- include "kvorum.backupVolumes" . | nindent 6 }}
      {{- end }}
{{- end }}
{{- end }}
