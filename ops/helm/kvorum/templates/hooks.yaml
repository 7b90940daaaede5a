{{- $name := .Release.Name }}
{{- $hasSecret := eq .Values.tls.source "clusterSecret" }}
{{- $before := "pre-install,pre-upgrade,pre-rollback" }}
# The hooks' account exists only while they run.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-hooks
  annotations: {{ include "kvorum.hook" (list $before -1) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-hooks
  annotations: {{ include "kvorum.hook" (list $before -1) }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  {{- if $hasSecret }}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-cluster], verbs: [get]}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-admin, {{ $name }}-client, {{ $name }}-proxy]
    verbs: [get, update]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-hooks
  annotations: {{ include "kvorum.hook" (list $before -1) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-hooks}
subjects: [{kind: ServiceAccount, name: {{ $name }}-hooks, namespace: {{ .Release.Namespace | quote }}}]
{{- if $hasSecret }}
{{- if without (values .Values.tls.secrets) "" }}
{{- fail "tls.secrets requires tls.source=existing or certManager" }}
{{- end }}
---
{{ include "kvorum.job" (list . "secrets" (include "kvorum.hook" (list "pre-install,pre-upgrade" 0))) }}
          args: [{{ printf "--proxy-hosts=%s" (include "kvorum.hosts" (list . (printf "%s-proxy" $name))) | quote }}]
          volumeMounts: [{name: api, mountPath: /api}]
      serviceAccountName: {{ $name }}-hooks
      volumes:
        - {{- include "kvorum.apiVolume" . | nindent 10 }}
{{- end }}
---
{{ include "kvorum.job" (list . "shrink" (include "kvorum.hook" (list "pre-upgrade,pre-rollback" 1))) }}
          env:
            {{- include "kvorum.adminEnv" (list . $name) | nindent 12 }}
          volumeMounts: [{name: api, mountPath: /api}, {name: admin, mountPath: /admin}]
      serviceAccountName: {{ $name }}-hooks
      volumes:
        - {{ include "kvorum.certificate" (list . "admin") }}
        - {{- include "kvorum.apiVolume" . | nindent 10 }}
---
{{ include "kvorum.job" (list . "settle" (include "kvorum.hook" (list "post-install,post-upgrade,post-rollback" 0))) }}
          {{- if .Values.auth.enabled }}
          args: [--enable-auth]
          {{- end }}
          env:
            {{- include "kvorum.adminEnv" (list . $name) | nindent 12 }}
          volumeMounts: [{name: admin, mountPath: /admin}]
      volumes: [{{ include "kvorum.certificate" (list . "admin") }}]
---
{{ include "kvorum.job" (list . "test" (include "kvorum.hook" (list "test" 0))) }}
          env:
            {{- include "kvorum.adminEnv" (list . $name) | nindent 12 }}
          volumeMounts: [{name: admin, mountPath: /admin}]
      volumes: [{{ include "kvorum.certificate" (list . "admin") }}]
