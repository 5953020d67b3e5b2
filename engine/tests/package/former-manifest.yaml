# The objects of the manifest that the chart has replaced, as far as the test of the move to the chart needs them.
apiVersion: v1
kind: Service
metadata:
  name: ringkv-nodes
  labels: &labels
    app.kubernetes.io/name: ringkv
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - { name: binary, port: 7051 }
    - { name: peer, port: 7061 }
    - { name: http, port: 8081 }
---
apiVersion: v1
kind: Service
metadata:
  name: ringkv
  labels: &labels
    app.kubernetes.io/name: ringkv
spec:
  selector: *labels
  ports:
    - { name: binary, port: 7051 }
    - { name: redis-one-shard, port: 62791 }
    - { name: http, port: 8081 }
    - { name: redis, port: 63791 }
    - { name: redis-cluster, port: 64791 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringkv
  labels: &labels
    app.kubernetes.io/name: ringkv
spec:
  serviceName: ringkv-nodes
  replicas: 3
  podManagementPolicy: Parallel
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: *labels
      containers:
        - name: ringkv
          image: ringkv
          imagePullPolicy: IfNotPresent
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
          args:
            - serve
            - --data=/var/lib/ringkv
            - --bind=0.0.0.0
            - --open
            - --cores=1
            - --cluster=ringkv.$(NAMESPACE)
            - --node=1=ringkv-0.ringkv-nodes.$(NAMESPACE).svc
            - --node=2=ringkv-1.ringkv-nodes.$(NAMESPACE).svc
            - --node=3=ringkv-2.ringkv-nodes.$(NAMESPACE).svc
            - --host=ringkv
            - --host=ringkv.$(NAMESPACE)
            - --host=ringkv.$(NAMESPACE).svc
            - --host=ringkv.$(NAMESPACE).svc.cluster.local
          ports:
            - { name: binary, containerPort: 7051 }
            - { name: peer, containerPort: 7061 }
            - { name: redis, containerPort: 63791 }
            - { name: redis-cluster, containerPort: 64791 }
            - { name: redis-one-shard, containerPort: 62791 }
            - { name: http, containerPort: 8081 }
          livenessProbe:
            httpGet: { path: /health, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            preStop:
              exec: { command: [sleep, "5"] }
          resources:
            requests: { cpu: "1", memory: 6400Mi }
            limits: { memory: 6400Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/ringkv }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
