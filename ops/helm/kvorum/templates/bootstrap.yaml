{{- $name := .Release.Name }}
{{- $from := ternary .Values.bootstrap.from "none" .Release.IsInstall }}
{{- if eq $from "empty" }}
# `cluster init` cannot be a hook, because `helm install --wait` runs those only once the members are ready. But a
# rollback to the first revision creates an ordinary Job again. So the Job acts only if this ConfigMap permits it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-init
  annotations: {helm.sh/hook: pre-install}
data: {permitted: "yes"}
---
# This hook replaces that ConfigMap, and is then deleted.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-init
  annotations: {{ include "kvorum.hook" (list "post-install,pre-rollback" 1) }}
---
{{ include "kvorum.job" (list . "init" "{}") }}
          env:
            - {name: INIT_PERMITTED, valueFrom: {configMapKeyRef: {name: {{ $name }}-init, key: permitted, optional: true}}}
            {{- include "kvorum.adminEnv" (list . (printf "%s-0.%s" $name (include "kvorum.domain" .))) | nindent 12 }}
          volumeMounts: [{name: admin, mountPath: /admin}]
      volumes: [{{ include "kvorum.certificate" (list . "admin") }}]
{{- else if ne $from "none" }}
{{- $number := ternary (int .Values.bootstrap.survivor) 0 (eq $from "survivor") }}
{{- $claim := printf "data-%s-%d" $name $number }}
{{- if ge $number (int .Values.replicas) }}
{{- fail "bootstrap.survivor must be less than replicas; scale down after the recovery" }}
{{- end }}
{{- if and (eq $from "backup") (not .Values.backup.url) }}
{{- fail "bootstrap.from=backup requires backup.url" }}
{{- end }}
{{- /* A member with old data would serve it beside the restored cluster. */}}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- $isSurvivor := and (eq $from "survivor") (eq .metadata.name $claim) }}
{{- if and (regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name) (not $isSurvivor) }}
{{- fail (printf "the claim %s may hold data of the old cluster: delete it, or install under another name" .metadata.name) }}
{{- end }}
{{- end }}
{{- if ne $from "survivor" }}
# The StatefulSet adopts this claim by its name. Without a policy, Helm would first delete a claim of that name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  labels: {{ include "kvorum.labels" (list . "member") }}
  annotations: {helm.sh/hook: pre-install, helm.sh/hook-weight: "1", helm.sh/hook-delete-policy: never}
spec:
  {{- include "kvorum.claim" (list . .Values.storage.size) | nindent 2 }}
{{- end }}
---
{{ include "kvorum.job" (list . "restore" (include "kvorum.hook" (list "pre-install" 2))) }}
          args:
            - --number={{ $number }}
            - --data-dir=/var/lib/kvorum/data
            - --bump-revision={{ int64 .Values.bootstrap.bumpRevision }}
            {{- if eq $from "survivor" }}
            - --survivor
            {{- else if eq $from "snapshot" }}
            - {{ printf "--snapshot=/snapshots/%s" .Values.bootstrap.file | quote }}
            {{- else }}
            - {{ printf "--export=--from=%s" .Values.backup.url | quote }}
            {{- with .Values.bootstrap.time }}
            - {{ printf "--export=--to-time=%s" . | quote }}
            {{- end }}
            {{- if .Values.backup.keySecret }}
            - --export=--encryption-key-file=/keys/keys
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
            {{- include "kvorum.backupMounts" . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: {{ $claim }}}}
        {{- if eq $from "snapshot" }}
        - name: snapshots
          persistentVolumeClaim: {claimName: {{ .Values.bootstrap.claim | default (printf "%s-snapshots" $name) }}}
        {{- else if eq $from "backup" }}
        {{- include "kvorum.backupVolumes" . | nindent 8 }}
        {{- end }}
{{- end }}
