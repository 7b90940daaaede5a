# Three members in the namespace `kvorum`, served at https://kvorum.kvorum.svc:2379, with certificates from cert-manager.
#
#     kubectl create namespace kvorum
#     kubectl --namespace kvorum apply --filename kvorum.yaml
#     kubectl --namespace kvorum wait pod/kvorum-0 --for=jsonpath={.status.phase}=Running --timeout=5m
#     kubectl --namespace kvorum exec kvorum-0 -- kvorumctl cluster init --wait=5m     # only for a new cluster
#
# A pod whose volume is lost or damaged rejoins automatically. Set the size, image and storage in the StatefulSet.
# The chart in ops/helm/kvorum also scales down and restores; see docs/operations/kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: kvorum
  labels: {app: kvorum}
spec:
  selector: {app: kvorum}
  ports:
    - {name: client, port: 2379}
---
# Per-member DNS names, which must resolve before the pods are ready.
apiVersion: v1
kind: Service
metadata:
  name: kvorum-peers
  labels: {app: kvorum}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kvorum}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
# Only members reach the peer port. To restrict clients and metrics scrapers too, add `from` to their rules, and keep
# the members and the snapshot job among the clients.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvorum
spec:
  podSelector:
    matchLabels: {app: kvorum}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {app: kvorum}
    - ports: [{port: 2379}]
    - ports: [{port: 2381}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kvorum}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
  labels: {app: kvorum}
spec:
  serviceName: kvorum-peers
  replicas: 3
  podManagementPolicy: Parallel # no pod is ready until a quorum is running
  selector:
    matchLabels: {app: kvorum}
  template:
    metadata:
      labels: {app: kvorum}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # otherwise every mount makes all files group-writable
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: kvorum}
      containers:
        - name: kvorum
          image: kvorum
          args:
            - --name=$(POD)
            - --address=$(POD).kvorum-peers.$(NAMESPACE).svc
            # Further pods join through these three. `cluster init` needs every listed pod to run.
            - --join=kvorum-0.kvorum-peers.$(NAMESPACE).svc,kvorum-1.kvorum-peers.$(NAMESPACE).svc,kvorum-2.kvorum-peers.$(NAMESPACE).svc
            - --data-dir=/var/lib/kvorum/data
            - --cert-file=/certificates/tls.crt
            - --key-file=/certificates/tls.key
            - --trusted-ca-file=/certificates/ca.crt
            - --client-cert-auth
            - --peer-cert-file=/peer-certificates/tls.crt
            - --peer-key-file=/peer-certificates/tls.key
            - --peer-trusted-ca-file=/peer-certificates/ca.crt
            - --peer-client-cert-auth
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --peer-skip-client-san-verification
            - --auto-compaction-retention=8
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # For `kubectl exec kvorum-0 -- kvorumctl …`.
            - {name: KVORUMCTL_ENDPOINTS, value: "https://localhost:2379"}
            - {name: KVORUMCTL_CACERT, value: /admin/ca.crt}
            - {name: KVORUMCTL_CERT, value: /admin/tls.crt}
            - {name: KVORUMCTL_KEY, value: /admin/tls.key}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          startupProbe: # a member may first replay a long WAL
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            failureThreshold: 720
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            - {name: peer-certificates, mountPath: /peer-certificates, readOnly: true}
            - {name: admin, mountPath: /admin, readOnly: true}
      volumes:
        - name: admin
          secret: {secretName: kvorum-admin, defaultMode: 0440}
        - name: certificates
          secret: {secretName: kvorum-member, defaultMode: 0440}
        - name: peer-certificates
          secret: {secretName: kvorum-peer, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 16Gi}
---
# The CA of the client port.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: kvorum-self
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvorum-authority
spec:
  isCA: true
  commonName: kvorum
  secretName: kvorum-authority
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: kvorum-self, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: kvorum
spec:
  ca: {secretName: kvorum-authority}
---
# The certificate of the client port, shared by all members.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvorum-member
spec:
  secretName: kvorum-member
  usages: [server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256}
  dnsNames:
    - kvorum
    - kvorum.kvorum
    - kvorum.kvorum.svc
    - kvorum.kvorum.svc.cluster.local
    - "*.kvorum-peers.kvorum"
    - "*.kvorum-peers.kvorum.svc"
    - "*.kvorum-peers.kvorum.svc.cluster.local"
    - localhost
  issuerRef: {name: kvorum, kind: Issuer}
---
# A client certificate: mount the Secret, and use tls.crt and tls.key.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvorum-client
spec:
  secretName: kvorum-client
  commonName: client
  usages: [client auth]
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: kvorum, kind: Issuer}
---
# Root's certificate, for `cluster init`, the snapshot job and the backup.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvorum-admin
spec:
  secretName: kvorum-admin
  commonName: root
  usages: [client auth]
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: kvorum, kind: Issuer}
---
# The peer port has its own CA: a peer bypasses authentication, so no client certificate may be valid there.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvorum-peer-ca
spec:
  isCA: true
  commonName: kvorum-peer
  secretName: kvorum-peer-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: kvorum-self, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: kvorum-peer
spec:
  ca: {secretName: kvorum-peer-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvorum-peer
spec:
  secretName: kvorum-peer
  usages: [server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256}
  dnsNames: ["*.kvorum-peers.kvorum.svc", "*.kvorum-peers.kvorum.svc.cluster.local"]
  issuerRef: {name: kvorum-peer, kind: Issuer}
