# Three nodes without a login, which only pods with the label ringkv-client=true may reach; see docs/install.md.
# Before you apply this file, set `image`.
# Then found the cluster, once: kubectl exec ringkv-0 -- ringkv found --data /var/lib/ringkv

# Gives each node its name.
apiVersion: v1
kind: Service
metadata:
  name: ringkv-nodes
  labels: &labels
    app.kubernetes.io/name: ringkv
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the others.
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - { name: binary, port: 7051 }
    - { name: peer, port: 7061 }
    - { name: http, port: 8081 }
---
# The address for clients: it leads to nodes that are ready. Redis clients connect to redis://ringkv:62791.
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
    # These two serve the namespaces; see docs/redis-namespaces.md.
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
  # Do not scale this set: its nodes are those of the --node options.
  replicas: 3
  # The first pod is not ready before the others run.
  podManagementPolicy: Parallel
  # A rolling update of parallel pods would stop a node while another is down, despite the disruption budget. So a change of
  # this template takes effect when you delete the pods, one after the other: see docs/install.md.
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
      # The loss of a machine with two nodes would stop the cluster.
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
          # Each node finds itself in this list by the name of its pod. --cores cannot be changed on existing volumes.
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
          # /health answers while the node replays its log, so no startup probe is needed.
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
            # The node serves on until the service has stopped sending it new connections.
            preStop:
              exec: { command: [sleep, "5"] }
          # With the default configuration, a node may use just over 6 GiB. A limit on CPU time would delay heartbeats.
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
---
# Every shard needs two of the three nodes. A node counts again when it has caught up.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringkv
  labels: &labels
    app.kubernetes.io/name: ringkv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: *labels
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ringkv
  labels: &labels
    app.kubernetes.io/name: ringkv
spec:
  podSelector:
    matchLabels: *labels
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: *labels
    - from:
        - podSelector:
            matchLabels: { ringkv-client: "true" }
      ports:
        - port: binary
        - port: redis
        - port: redis-cluster
        - port: redis-one-shard
        - port: http
