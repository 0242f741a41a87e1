# Number of voters: 1, 3, 5 or 7. See README.md for how to scale the cluster later.
replicaCount: 3
# Allows lowering replicaCount. Set this only after `quicraft member remove` has removed the
# members.
membersAreRemoved: false

image:
  # The repository that you pushed the image to. See packaging/README.md for how to build it.
  repository: quicraft
  # Defaults to the chart's appVersion. Quote a tag such as "1.10", which YAML would read as 1.1.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""
fullnameOverride: ""

# A Secret containing ca.crt, and NAME.crt and NAME.key for each pod. See README.md to create it.
existingSecret: ""

# Issue the certificates with cert-manager instead of using existingSecret.
certManager:
  enabled: false
  # The cluster name in all certificates: a name, "-" and eight hexadecimal digits. By default it is
  # derived from the release name and namespace.
  cluster: ""
  duration: 8760h
  renewBefore: 720h

# The etcd API. `tls: server` does not require client certificates; see docs/etcd.md.
etcd:
  enabled: false
  port: 2379
  tls: mutual

# Scheduled backups and point-in-time recovery; see README.md.
backup:
  # Enables backups to an s3:// URL, to /backups, or to a subdirectory of /backups.
  target: ""
  # Whether the kubelet creates that subdirectory, which requires access to the volume as root.
  createDirectory: true
  # A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and any other AWS_* variables.
  existingSecret: ""
  # A ReadWriteMany PersistentVolumeClaim, which is mounted at /backups.
  existingClaim: ""

# Bootstraps the cluster from a backup. Requires replicaCount: 1; see README.md.
restore:
  # An s3:// URL, or a path under /backups.
  source: ""
  # A time such as 2026-01-31T14:05:00Z, or a revision in quotes. By default, the latest state.
  at: ""
  revision: ""
  # Additional flags that a refused restore asks for, such as --allow-missing-withdrawals.
  extraArgs: []

# An existing ServiceAccount, for S3 credentials from EKS Pod Identity or web identity (IRSA).
serviceAccountName: ""

# Additional node.toml settings, for example:
# config: |
#   store_max = "2GiB"
#   lease_reads = true
# Do not set http_tls, because the probes use plain HTTP.
config: ""

# Additional environment variables for the container.
extraEnv: []

# The listen address of all ports. IPv6-only pods need "[::]".
listen: 0.0.0.0
# The DNS domain of the Kubernetes cluster, used for fully qualified service names in certificates.
clusterDomain: cluster.local

persistence:
  # Applies only to new installations. See README.md for how to expand existing volumes.
  size: 10Gi
  # Defaults to the Kubernetes cluster's default StorageClass.
  storageClass: ""
  annotations: {}

# The memory request and limit of each pod; "" sets neither. All keys are held in memory: unless
# store_max is set, their share of this limit is given in docs/limits.md.
memory: 2Gi
# Other requests and limits. A memory request or limit here replaces `memory`.
resources: {}

# hard: pods never share a machine. soft: they share one only if there are too few. "": no
# constraint.
podAntiAffinity: hard
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

podDisruptionBudget:
  enabled: true

networkPolicy:
  enabled: false
  # NetworkPolicy peers that may connect to the client ports. By default, all sources are allowed.
  clients: []

# Requires the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}

# Installs the alert rules from packaging/prometheus. Requires the Prometheus Operator.
prometheusRule:
  enabled: false
  labels: {}

terminationGracePeriodSeconds: 60

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
