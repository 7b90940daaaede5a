{{- include "kvorum.render" (list . "kvorum.objects.members") }}
{{- define "kvorum.objects.members" }}
{{- $name := include "kvorum.name" . }}
{{- $labels := include "kvorum.labels" (list . "member") }}
{{- $hasSecret := eq .Values.tls.source "clusterSecret" }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" $name) }}
{{- fail "the release name becomes a host name: begin it with a letter, and use no dots and at most 40 characters" }}
{{- end }}
{{ include "kvorum.service" (list . $name "member" .Values.service) }}
---
# The members' DNS names, which must resolve before the pods are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {{ $labels }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
# Only members reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  podSelector: {matchLabels: {{ $labels }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2380, protocol: TCP}]
      from: [{podSelector: {matchLabels: {{ $labels }}}}]
    - ports: [{port: 2379, protocol: TCP}, {port: 2381, protocol: TCP}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $labels }}}
---
# As flags, these settings would restart running members, for which the hook enables authentication. An older image
# would also reject the flags.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  labels: {{ $labels }}
{{- $variables := dict }}
{{- if .Values.auth.enabled }}
{{- $_ := set $variables "ETCD_ENABLE_AUTH" "true" }}
{{- end }}
{{- $compactionFlags := regexFindAll "auto-compaction-\\S*" (join " " .Values.args) -1 }}
{{- if eq (join " " $compactionFlags) "auto-compaction-retention=8" }}
{{- $_ := set $variables "ETCD_PREFER_CLUSTER_RETENTION" "true" }}
{{- end }}
{{- with $variables }}
data: {{ toJson . }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel # no pod is ready until a quorum is running
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata:
      # The added label distinguishes these pods from those of chart 1.0, which kept no bootstrap record.
      labels: {{ set (fromYaml $labels) "kvorum/bootstrap" "recorded" | toJson }}
    spec:
      affinity:
        {{- with $affinity := deepCopy (.Values.affinity | default dict) }}
        {{- range $kind, $rules := dig "affinity" dict ($.Values.pod | default dict) }}
        {{- range $rule, $terms := $rules }}
        {{- $own := dig $kind $rule nil $affinity }}
        {{- if kindIs "slice" $own }}
        {{- $_ := set (get $affinity $kind) $rule (concat $own $terms) }}
        {{- else if and $own (not (deepEqual $own $terms)) }}
        {{- fail (printf "affinity and pod.affinity both set %s.%s: keep one of them" $kind $rule) }}
        {{- end }}
        {{- end }}
        {{- end }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $labels }}}}
            {{- range dig "affinity" "podAntiAffinity" "preferredDuringSchedulingIgnoredDuringExecution" list (.Values.pod | default dict) }}
            - {{ toJson . }}
            {{- end }}
        {{- end }}
      containers:
        - name: kvorum
          {{- include "kvorum.container" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          args:
            - --name=$(POD)
            - --address=$(POD).{{ include "kvorum.domain" . }}
            - --join={{ include "kvorum.join" . }}
            - --data-dir=/var/lib/kvorum/data
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if $hasSecret }}
            - --cluster-secret=/cluster/cluster.pem
            - --certificate-hosts={{ include "kvorum.hosts" (list . $name) }},{{ include "kvorum.dnsNames" (list . (printf "$(POD).%s-peers" $name)) }}
            {{- else }}
            - --cert-file=/member/tls.crt
            - --key-file=/member/tls.key
            - --trusted-ca-file=/member/ca.crt
            - --client-cert-auth
            - --peer-cert-file=/peer/tls.crt
            - --peer-key-file=/peer/tls.key
            - --peer-trusted-ca-file=/peer/ca.crt
            - --peer-client-cert-auth
            - --peer-skip-client-san-verification
            {{- end }}
            {{- range .Values.args }}
            {{- if and $.Values.auth.enabled (regexMatch "^--?enable-auth(=|$)" .) }}
            {{- fail "auth.enabled sets --enable-auth: remove that flag from args" }}
            {{- end }}
            {{- if or (eq $.Values.tls.source "existing") (not (regexMatch "^--?certificate-hosts=" .)) }}
            - {{ quote . }}
            {{- end }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- include "kvorum.adminEnv" (list . (printf "$(POD).%s" (include "kvorum.domain" .))) | nindent 12 }}
          envFrom: [{configMapRef: {name: {{ $name }}-members}}]
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          startupProbe: # a member may first replay a long WAL
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 1800
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            - {name: admin, mountPath: /admin}
            {{- if $hasSecret }}
            - {name: cluster, mountPath: /cluster}
            {{- else }}
            - {name: member, mountPath: /member}
            - {name: peer, mountPath: /peer}
            {{- end }}
      volumes:
        - {{ include "kvorum.certificate" (list . "admin") }}
        {{- if $hasSecret }}
        - {{ include "kvorum.certificate" (list . "cluster") }}
        {{- else }}
        - {{ include "kvorum.certificate" (list . "member") }}
        - {{ include "kvorum.certificate" (list . "peer") }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        {{- include "kvorum.claim" (list . .Values.storage.size) | nindent 8 }}
{{- end }}
