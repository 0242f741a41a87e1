# Voters: 1, 3, 5 or 7. README.md says how to add and remove some later.
replicaCount: 3
# Allows a smaller replicaCount than before.
membersAreRemoved: false

image:
  # Where you have pushed the image: packaging/README.md says how to build it.
  repository: quicraft
  # The chart's appVersion by default.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""
fullnameOverride: ""

# A secret with ca.crt, and NAME.crt and NAME.key for each pod. README.md shows how to make it.
existingSecret: ""

# Certificates by cert-manager instead.
certManager:
  enabled: false
  # The cluster's name in all certificates: a name, "-" and eight hexadecimal digits. Made of the release by default.
  cluster: ""
  duration: 8760h
  renewBefore: 720h

# The API of etcd, on port 2379. "server" needs no certificate of clients: see docs/etcd.md.
etcd:
  enabled: false
  tls: mutual

# More settings of node.toml, such as:
# config: |
#   store_max = "2GiB"
#   lease_reads = true
# Not http_tls: the probes speak plain HTTP.
config: ""

# More variables of the container.
extraEnv: []

# The address of all ports. Pods that have only IPv6 need "[::]".
listen: 0.0.0.0
# The domain of the Kubernetes cluster. The full names of services end with it, also in certificates.
clusterDomain: cluster.local

persistence:
  # For new pods. README.md says how volumes grow.
  size: 10Gi
  # The cluster's default class by default.
  storageClass: ""
  annotations: {}

# All data is in memory: a node keeps 60 to 80 % of its memory limit as data, unless store_max says otherwise.
resources: {}

# hard: pods never share a machine. soft: only if there are too few machines. "": they may.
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
  # Who may use the ports for clients: peers of a NetworkPolicy. Everybody by default.
  clients: []

# Needs the operator of Prometheus.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}

# The alerts of packaging/prometheus, for the same operator.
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
