# The values of the chart; see "Kubernetes" in docs/install.md. Below, NAME is the name of the release if that contains `ringkv`, and
# otherwise RELEASE-ringkv. A changed value reaches a node when you replace its pod; `helm upgrade` prints the commands.

# Required: the image that you have built from tools/packaging/Dockerfile, such as registry.example.com/ringkv:1.
image: ""
imagePullPolicy: IfNotPresent
# Names of secrets.
imagePullSecrets: []

# The executor threads of a node; see docs/sizing.md.
cores: 1
# The CPU request of a node. Default: one CPU for each core.
cpu: ""
# The memory request and limit of a node, in Mi or Gi. The node sizes its caches and queues to fit.
memory: 6400Mi
# Other keys of ringkv.toml, by section, such as {log: {format: json}}.
config: {}

# The next three are fixed at the first install.
nodes: 3
# The shards with which the cluster starts: at least three for each core. They can be split later.
shards: 16
volume:
  # To enlarge the volumes later, edit their claims.
  size: 20Gi
  # Default: the default class.
  storageClass: ""

tls:
  # false: no TLS and no login, so every pod that reaches a port can read and change all data.
  enabled: true
  # By default, the chart creates an authority and certificates for ten years, and keeps them through upgrades and `helm uninstall`.
  # To use your own, name one secret for each node, with the keys tls.crt, tls.key and ca.crt, as cert-manager writes them. The Nth
  # certificate needs the common name `node N`, the usages `server auth` and `client auth`, the name of its pod, which for node 1 is
  # NAME-0.NAME-nodes.NAMESPACE.svc, and the names that clients use, such as NAME.NAMESPACE.svc. Nodes load renewed certificates
  # without a restart. See "Use your own authority" in docs/security.md.
  existingSecrets: []

# The user for applications. It may use all keys, channels and scripts, but no command of @admin.
login:
  # Every install and upgrade adds this user if it is missing, and gives it the password in its secret. "": add no user.
  user: client
  # A secret with the key `password`. By default, the chart creates NAME-login, and keeps it like the certificates.
  existingSecret: ""

# Further names under which clients reach the nodes, such as that of a load balancer.
hosts: []
clusterDomain: cluster.local

# The continuous backup; see docs/backup.md.
backup:
  # s3://BUCKET/PREFIX turns it on.
  url: ""
  # A secret whose entry `key` is the file from `ringkv backup key`. Default: NAME-backup-key.
  keySecret: ""
  # A secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL. Default: NAME-backup.
  envSecret: ""
  # A service account with a role in the cloud, instead of the access keys.
  serviceAccount: ""
  # The retention, such as 14d. Default: nothing is deleted. To shorten it, also run `ringkv backup prune` with --keep and --yes.
  keep: ""
  cpu: 500m
  memory: 1Gi

networkPolicy:
  # Admits only pods of this namespace with the label NAME-client=true, if your network plugin enforces policies.
  enabled: true
  # Further peers that may reach the ports for clients, such as [{namespaceSelector: {matchLabels: {name: monitoring}}}].
  from: []

# Places each node on a different machine. false is for a trial: the loss of a machine with two nodes stops the cluster.
separateMachines: true
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
# The default forbids io_uring, so the nodes use epoll; see "Containers" in docs/install.md.
seccompProfile:
  type: RuntimeDefault

# The first pod founds the cluster, and records that through the API server. false: the chart needs no role, and you found it with
#   kubectl exec NAME-0 -- ringkv found --config /etc/ringkv/ringkv.toml
found: true
# true: the pods have their volumes and configurations but run no nodes, for `ringkv restore` and `ringkv recover`.
maintenance: false
# true: the API server refuses `kubectl scale`, except to 0 and back. Needs Kubernetes 1.30, and the right to create admission policies.
refuseScaling: false
