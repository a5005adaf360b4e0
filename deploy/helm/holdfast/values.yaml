# See docs/kubernetes.md. Values marked "fixed" cannot be changed after the installation.

# Fixed. `server`: one durable server, for any client. `cluster`: keys are spread over shards.
mode: server
# The number of shards in cluster mode, 3 if unset. Changing it moves the slots.
shards: null
# Whether a cache may evict keys if those of removed shards do not fit into the remaining ones.
allowEviction: false
# Fixed. The pods of the server or of each shard: 3, 5 or 7.
replicas: 3
# Fixed. Whether the last of these pods is a witness, which keeps no data in memory.
witness: true

image:
  # Without a tag.
  repository: holdfast
  # Defaults to the chart's appVersion.
  tag: ""
  # sha256:... Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
# For example: [{name: registry-login}]
imagePullSecrets: []

# Fixed. The prefix of all object names. Defaults to RELEASE-holdfast.
fullnameOverride: ""
# Fixed.
clusterDomain: cluster.local
# Added to all objects except volume claims.
commonLabels: {}

auth:
  # The password of the default user. If it is empty, one is generated and kept across upgrades.
  password: ""
  # A Secret with the password, without a trailing newline. Use it with Argo CD and
  # `helm template`, which would generate a new password each time.
  existingSecret: ""
  existingSecretKey: password
  # Further users and their ACL rules. `#SHA256` can replace `>PASSWORD`. For example:
  #   shop: "on >a-long-secret ~shop:* &* +@all -@dangerous"
  users: {}
  # A Secret whose key `users.conf` has lines of the form `user NAME RULES`.
  # Do not name it FULLNAME-users, which the chart creates and deletes.
  existingUsersSecret: ""

# Directives of holdfast.conf. A list repeats the directive. Changes restart the pods in turn.
# The chart checks names, keywords and maxmemory. A pod with another invalid value does not start.
# They are visible in a pod annotation, so `include` secret ones from a Secret in extraVolumes.
config:
  # A share of resources.limits.memory, or a size such as 512mb. From 16mb to 90% of the limit.
  maxmemory: 75%
  durability-min-voters: 3
  # Moves cold values to the volume above maxmemory. For the sizes, see docs/tiering.md.
  # ext-storage-enabled: true

# For each pod, including witnesses. A CPU limit adds latency.
resources:
  requests:
    cpu: 100m
    # The memory request defaults to the limit.
  limits:
    memory: 1Gi

# Each pod has a volume, which is kept when its shard or the release is removed.
persistence:
  # At least 1G: see docs/sizing.md. To change it, follow "Grow the volumes" in docs/kubernetes.md.
  size: 10Gi
  # Fixed, like the annotations. Defaults to the default StorageClass.
  storageClass: ""
  annotations: {}

tls:
  # Fixed. Requires TLS from clients and between nodes, on the same ports.
  enabled: false
  # A Secret with tls.crt, tls.key and ca.crt. The certificate must allow server and client
  # authentication, and have the names under "Use TLS" in docs/kubernetes.md.
  existingSecret: ""
  # Whether clients need a certificate.
  authClients: false
  # How long DNS can return a pod's old address. In cluster mode and with the Sentinel port, a new
  # pod is not ready before then.
  dnsCacheSeconds: 35
  # Seconds between checks for a renewed certificate.
  reloadInterval: 60

service:
  type: ClusterIP
  port: 6379
  annotations: {}
  loadBalancerSourceRanges: []

# Answers Sentinel clients at FULLNAME-sentinel:26379, inside Kubernetes. Only in server mode.
sentinel:
  enabled: false
  name: mymaster

# Every pod serves /metrics and the status page on port 9121.
metrics:
  # This and prometheusRule need the Prometheus Operator.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # The rules cover all Holdfast nodes that Prometheus scrapes, so enable them in one release only.
  prometheusRule:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"

# Closes the cluster bus to other pods.
networkPolicy:
  enabled: false
  # The NetworkPolicy peers that may use the client ports and the metrics port. An empty list
  # allows all. For example: [{podSelector: {matchLabels: {app: shop}}}]
  clients: []
  monitoring: []
  # The peers that run a Holdfast proxy, which also needs the cluster port. Empty allows none.
  proxies: []

# Allows one eviction at a time in each shard.
podDisruptionBudget:
  enabled: true

# `hard`: the pods of a shard need different nodes. `soft`: they may share a node, whose loss then
# stops the shard. affinity.podAntiAffinity replaces this rule.
podAntiAffinity: hard
affinity: {}
# A constraint without a labelSelector applies to the pods of each shard.
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
nodeSelector: {}
tolerations: []
priorityClassName: ""
# An existing ServiceAccount. No pod uses the Kubernetes API or mounts a token.
serviceAccountName: ""
podLabels: {}
podAnnotations: {}

# These defaults meet the "restricted" Pod Security Standard. Any user ID works. On OpenShift, set
# the three IDs to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# The startup and liveness probes use /livez, which does not depend on the quorum.
startupProbe: {periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 600}
livenessProbe: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 2}
# How long a terminating pod keeps serving, while the Service stops sending it connections.
preStopSeconds: 3
terminationGracePeriodSeconds: 30

# Additions to the server pods.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
extraContainers: []
initContainers: []

# The pods that run `holdfast apply` in cluster mode, and `helm test`.
tools:
  podAnnotations: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 256Mi}

# Runs `holdfast backup --follow`.
backup:
  enabled: false
  # s3://BUCKET/PREFIX, or /archive/NAME. Each installation needs its own.
  destination: ""
  # How far back a restore can go. Empty keeps everything.
  keep: 7d
  snapshotEvery: 6h
  extraArgs: []
  # The following also apply to restores.
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  existingSecret: ""
  # A Secret whose key `backup.key` is a file from age-keygen. Only a new archive can be encrypted.
  encryptionKeySecret: ""
  # For example: {AWS_REGION: eu-west-1, AWS_ENDPOINT_URL: "http://s3.storage:9000"}
  env: {}
  # A PersistentVolumeClaim to mount at /archive.
  existingClaim: ""
  # Further files, such as a private CA that env.AWS_CA_BUNDLE names.
  extraVolumes: []
  extraVolumeMounts: []
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 512Mi}

# A Job that runs `holdfast restore`. Only for `helm template`, so that it never runs again.
restore:
  enabled: false
  # Defaults to backup.destination.
  source: ""
  # A time with a zone, or positions from `holdfast log find`. Defaults to the end of the archive.
  until: ""
  before: []
  # Positions of flushes. Restores only what they deleted.
  undoFlush: []
  # For example: [--replace, "--match=cart:*"]
  extraArgs: []

# A Job that makes this installation a standby. Only for `helm template`, like `restore`.
standby:
  # HOST:PORT of the source, which must have the same password and TLS setup.
  source: ""
  # HOST:PORT at which both sites reach this installation. Defaults to its Service.
  address: ""
  # For example: [--replace]
  extraArgs: []

# For offline tools: a pod that you delete comes back with its volume, but without the server.
maintenance:
  enabled: false
  # In cluster mode, the numbers of the affected shards. An empty list means all.
  shards: []
