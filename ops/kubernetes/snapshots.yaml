# Saves and verifies an hourly snapshot of the cluster in kvorum.yaml, and retains the newest 48. Copy them off-cluster.
#
#     kubectl --namespace kvorum apply --filename snapshots.yaml
#     kubectl --namespace kvorum create job --from=cronjob/kvorum-snapshot now     # run it immediately
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: kvorum-snapshots
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 16Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: kvorum-snapshot
spec:
  schedule: "17 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels: {app: kvorum-snapshot}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: snapshot
              image: kvorum
              command: [kvorum-snapshot, /snapshots, "48"] # or a period, such as 7d
              env:
                - {name: ETCDCTL_ENDPOINTS, value: "https://kvorum:2379"}
                - {name: ETCDCTL_CACERT, value: /certificates/ca.crt}
                - {name: ETCDCTL_CERT, value: /certificates/tls.crt}
                - {name: ETCDCTL_KEY, value: /certificates/tls.key}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: snapshots, mountPath: /snapshots}
                - {name: certificates, mountPath: /certificates, readOnly: true}
          volumes:
            - name: snapshots
              persistentVolumeClaim: {claimName: kvorum-snapshots}
            - name: certificates
              secret: {secretName: kvorum-admin, defaultMode: 0440}
