{{- include "kvorum.render" (list . "kvorum.objects.apply") }}
{{- define "kvorum.objects.apply" }}
{{- $name := include "kvorum.name" . }}
{{- $apply := .Values.apply | default dict }}
{{- with $apply.file }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-apply
  labels: {{ include "kvorum.labels" (list $ "apply") }}
data:
  cluster.yaml: {{ ternary . (toYaml .) (kindIs "string" .) | toJson }}
---
{{ include "kvorum.job" (list $ "apply" (include "kvorum.hook" (list "post-install,post-upgrade,post-rollback" 1))) }}
            {{- include "kvorum.adminEnv" (list $ $name) | nindent 12 }}
          args:
            - --flag=--file=/apply/cluster.yaml
            {{- range $apply.args }}
            - {{ printf "--flag=%s" . | quote }}
            {{- end }}
          volumeMounts: [{name: apply, mountPath: /apply}, {name: admin, mountPath: /admin}]
      volumes:
        - {name: apply, configMap: {name: {{ $name }}-apply}}
        - {{ include "kvorum.certificate" (list $ "admin") }}
{{- end }}
{{- end }}
