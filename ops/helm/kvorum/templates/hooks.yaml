{{- include "kvorum.render" (list . "kvorum.objects.hooks") }}
{{- define "kvorum.objects.hooks" }}
{{- $name := include "kvorum.name" . }}
{{- $hasSecret := eq .Values.tls.source "clusterSecret" }}
{{- $restores := and .Release.IsInstall (not (has .Values.bootstrap.from (list "empty" "none"))) }}
# Helm and Argo CD delete this account once the hooks have run.
{{ include "kvorum.account" (list . "hooks" (include "kvorum.hook" (list "pre-install,pre-upgrade,pre-rollback" -1))) }}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [batch], resources: [jobs], verbs: [list, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], resourceNames: [{{ $name }}-snapshots], verbs: [get, patch]}
  {{- if or $restores .Values.snapshots.schedule }}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, create]}
  {{- end }}
  {{- if $restores }}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [patch]}
  - {apiGroups: [apps], resources: [deployments], resourceNames: [{{ $name }}-backup], verbs: [get, patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, create]}
  - {apiGroups: [""], resources: [pods], resourceNames: [{{ $name }}-restore], verbs: [get, delete]}
  - {apiGroups: [""], resources: [pods/log, podtemplates], resourceNames: [{{ $name }}-restore], verbs: [get]}
  {{- end }}
{{- if $hasSecret }}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-cluster], verbs: [get]}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-admin, {{ $name }}-client, {{ $name }}-proxy]
    verbs: [get, update]
{{- if without (values .Values.tls.secrets) "" }}
{{- fail "tls.secrets requires tls.source=existing or certManager" }}
{{- end }}
---
{{ include "kvorum.job" (list . "secrets" (include "kvorum.hook" (list "pre-install,pre-upgrade" 0))) }}
          args:
            - {{ printf "--proxy-hosts=%s" (include "kvorum.hosts" (list . (printf "%s-proxy" $name))) | quote }}
            {{- if .Values.proxy.credentials }}
            - --proxy-credentials
            {{- end }}
          {{- include "kvorum.hookAccess" . }}
{{- end }}
---
{{ include "kvorum.job" (list . "shrink" (include "kvorum.hook" (list "pre-upgrade,pre-rollback" 1))) }}
            {{- include "kvorum.adminEnv" (list . $name) | nindent 12 }}
          volumeMounts: [{name: api, mountPath: /api}, {name: admin, mountPath: /admin}]
      serviceAccountName: {{ $name }}-hooks
      volumes:
        # The first sync runs this hook too, before cert-manager has written the Secret.
        - {name: admin, secret: {secretName: {{ include "kvorum.secret" (list . "admin") }}, defaultMode: 288, optional: true}}
        - {{- include "kvorum.apiVolume" . | nindent 10 }}
---
{{ include "kvorum.job" (list . "settle" (include "kvorum.hook" (list "post-install,post-upgrade,post-rollback" 0))) }}
            {{- include "kvorum.adminEnv" (list . $name) | nindent 12 }}
          {{- if .Values.auth.enabled }}
          args: [--enable-auth]
          {{- end }}
          volumeMounts: [{name: api, mountPath: /api}, {name: admin, mountPath: /admin}]
      serviceAccountName: {{ $name }}-bootstrap
      volumes:
        - {{ include "kvorum.certificate" (list . "admin") }}
        - {{- include "kvorum.apiVolume" . | nindent 10 }}
{{- /* `kubectl apply` would run the test in the middle of every rollout. */}}
{{- if include "kvorum.isHelm" . }}
---
{{ include "kvorum.job" (list . "test" (include "kvorum.hook" (list "test" 0))) }}
            {{- include "kvorum.adminEnv" (list . $name) | nindent 12 }}
          volumeMounts: [{name: admin, mountPath: /admin}]
      volumes: [{{ include "kvorum.certificate" (list . "admin") }}]
{{- end }}
{{- end }}
