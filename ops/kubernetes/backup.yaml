# Backs up the cluster in kvorum.yaml continuously to S3, encrypted. Keep a copy of the key outside Kubernetes.
#
#     openssl rand -base64 32 > keys
#     kubectl --namespace kvorum create secret generic kvorum-backup-keys --from-file=keys
#     kubectl --namespace kvorum create secret generic kvorum-backup --from-env-file=backup.env
#     kubectl --namespace kvorum apply --filename backup.yaml
#
# backup.env has BACKUP_URL=s3://BUCKET/PREFIX and the AWS_… variables.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvorum-backup
spec:
  # A new writer fences the previous one, and Kubernetes would restart that. Run no other writer for this URL.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: kvorum-backup}
  template:
    metadata:
      labels: {app: kvorum-backup}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backup
          image: kvorum
          command:
            - kvorumctl
            - backup
            - follow
            - --to=$(BACKUP_URL)
            - --retention=7d
            - --verify-interval=24h
            - --encryption-key-file=/keys/keys
            - --listen-metrics=0.0.0.0:2383
          envFrom:
            - secretRef: {name: kvorum-backup}
          env:
            # Required: an undefined $(BACKUP_URL) would stay as it is, and name a directory in the container.
            - name: BACKUP_URL
              valueFrom: {secretKeyRef: {name: kvorum-backup, key: BACKUP_URL}}
            - {name: ETCDCTL_ENDPOINTS, value: "https://kvorum:2379"}
            - {name: ETCDCTL_CACERT, value: /certificates/ca.crt}
            - {name: ETCDCTL_CERT, value: /certificates/tls.crt}
            - {name: ETCDCTL_KEY, value: /certificates/tls.key}
            - {name: TMPDIR, value: /var/tmp}
          ports:
            - {name: metrics, containerPort: 2383}
          readinessProbe: # fails while the backup cannot log in
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 200m, memory: 300Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: temporary, mountPath: /var/tmp}
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: certificates, mountPath: /certificates, readOnly: true}
      volumes:
        - name: temporary  # holds one snapshot
          emptyDir: {}
        - name: keys
          secret: {secretName: kvorum-backup-keys, defaultMode: 0440}
        - name: certificates
          secret: {secretName: kvorum-admin, defaultMode: 0440}
