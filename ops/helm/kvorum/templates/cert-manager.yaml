{{- include "kvorum.render" (list . "kvorum.objects.cert-manager") }}
{{- define "kvorum.objects.cert-manager" }}
{{- if eq .Values.tls.source "certManager" }}
{{- $name := include "kvorum.name" . }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
spec:
  selfSigned: {}
{{- /* A peer bypasses authentication, so no client certificate may be valid on the peer port. */}}
{{- range list "client" "peer" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ . }}-ca
spec:
  isCA: true
  commonName: {{ $name }}-{{ . }}-ca
  secretName: {{ $name }}-{{ . }}-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-{{ . }}-ca
spec:
  ca: {secretName: {{ $name }}-{{ . }}-ca}
{{- end }}
{{- $pods := include "kvorum.dnsNames" (list . (printf "*.%s-peers" $name)) }}
{{- $hosts := dict "peer" $pods "member" (printf "%s,%s" $pods (include "kvorum.hosts" (list . $name))) }}
{{- $_ := set $hosts "proxy" (include "kvorum.hosts" (list . (printf "%s-proxy" $name))) }}
{{- range $role := list "member" "peer" "proxy" "admin" "client" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $role }}
spec:
  secretName: {{ include "kvorum.secret" (list $ $role) }}
  {{- if or $.Values.commonLabels $.Values.commonAnnotations }}
  secretTemplate: {{ include "kvorum.commonMetadata" $ }}
  {{- end }}
  {{- with get $hosts $role }}
  {{- $names := dict }}
  {{- range splitList "," . }}
  {{- $field := ternary "ipAddresses" "dnsNames" (regexMatch "^[0-9.]+$|:" .) }}
  {{- $_ := set $names $field (append (get $names $field | default list) .) }}
  {{- end }}
  {{- toYaml $names | nindent 2 }}
  {{- if and (eq $role "proxy") $.Values.proxy.credentials }}
  uris: ["urn:kvorum:proxy:{{ $name }}-proxy"]
  {{- end }}
  usages: [server auth, client auth]
  {{- else }}
  commonName: {{ ternary "root" $role (eq $role "admin") }}
  usages: [client auth]
  {{- end }}
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: {{ $name }}-{{ ternary "peer" "client" (eq $role "peer") }}-ca, kind: Issuer}
{{- end }}
{{- end }}
{{- end }}
