{{- if eq .Values.tls.source "certManager" }}
{{- $name := .Release.Name }}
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
{{- $pods := printf "*.%s" (include "kvorum.domain" .) }}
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
  {{- with get $hosts $role }}
  dnsNames: {{ splitList "," . | toJson }}
  usages: [server auth, client auth]
  {{- else }}
  commonName: {{ ternary "root" $role (eq $role "admin") }}
  usages: [client auth]
  {{- end }}
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: {{ $name }}-{{ ternary "peer" "client" (eq $role "peer") }}-ca, kind: Issuer}
{{- end }}
{{- end }}
