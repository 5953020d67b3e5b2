# The continuous backup to S3 of the cluster in kubernetes.yaml; see docs/backup.md.
# Before you apply this file, set `image`, and create two secrets:
#   kubectl create secret generic ringkv-backup-key --from-file=key=backup.key      (from `ringkv backup key backup.key`)
#   kubectl create secret generic ringkv-backup --from-env-file=backup.env
# backup.env sets BACKUP_URL=s3://BUCKET/PREFIX, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL.
# To end the backup, delete this deployment before `ringkv backup stop --yes`: Kubernetes would start the process again.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ringkv-backup
  labels: &labels
    app.kubernetes.io/name: ringkv-backup
spec:
  # Two processes would keep replacing each other.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ringkv-backup
        # The nodes' network policy admits pods with this label.
        ringkv-client: "true"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: backup
          image: ringkv
          imagePullPolicy: IfNotPresent
          envFrom:
            - secretRef: { name: ringkv-backup }
          args:
            - backup
            - run
            - $(BACKUP_URL)
            - --key=/etc/ringkv-backup/key
            - --endpoints=ringkv:7051
          resources:
            requests: { cpu: 500m, memory: 1Gi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: key, mountPath: /etc/ringkv-backup, readOnly: true }
      volumes:
        - name: key
          # The mode is 0440.
          secret: { secretName: ringkv-backup-key, defaultMode: 288 }
