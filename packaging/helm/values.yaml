# docs/helm.md has the procedures.

# NAME, the name of the StatefulSet, begins all other names. It is fullnameOverride, or else RELEASE-nameOverride, or
# else the name of the Helm release. A subchart needs one of the two. They cannot change later.
nameOverride: ""
fullnameOverride: ""

# 1, 3, 5, 7 or 9. Change it with `helm upgrade`, never with `kubectl scale`.
members: 3

image:
  repository: localhost/trilith
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # For example [{name: registry}].
  pullSecrets: []

# A member sizes its cache to fit the memory limit.
resources:
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 1Gi}

# Kubernetes allows no later change of these. An empty class is the default class.
storage:
  data: {size: 10Gi, className: ""}
  # A separate volume for the write-ahead log, whose syncs then do not queue behind checkpoints.
  log: {enabled: false, size: 2Gi, className: ""}

tls:
  # For clients and peers. It cannot be changed later.
  enabled: false
  # Clients need a certificate from the CA in serverSecret.
  clientAuth: true
  # Secrets with tls.crt, tls.key and ca.crt. The defaults are NAME-server-tls and NAME-peer-tls.
  serverSecret: ""
  peerSecret: ""
  # The common name that peers must have. Set it if their CA signs anything else. cert-manager gets a default.
  # With cert-manager, a change takes three upgrades, which docs/helm.md describes.
  peerCommonName: ""
  certManager:
    # Lets cert-manager fill both secrets, for example {kind: ClusterIssuer, name: internal-ca}.
    issuerRef: {}

# A password or a secret enables authentication.
auth:
  rootPassword: ""
  existingSecret: ""
  secretKey: password

backup:
  # s3://BUCKET/PREFIX enables the continuous backup.
  url: ""
  baseInterval: 6h
  maxAge: 168h
  # Public age keys, which encrypt it.
  recipients: []

# For the backup and the restore.
s3:
  region: ""
  endpoint: ""
  # A secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. With a role, set serviceAccountName instead.
  existingSecret: ""

# The data that a new release starts with. Volumes that have data are never overwritten.
restore:
  # Either a continuous backup, or the path of a snapshot in one of extraVolumeMounts.
  url: ""
  snapshot: ""
  # For a backup: a revision, or a time such as 2026-03-01T09:30:00Z. The default is the newest state.
  toRevision: 0
  toTime: ""
  chain: ""
  # Added to the revision, so that clients never see it decrease.
  bumpRevision: 1000000000
  # A secret with the age key in `identity`, for encrypted data.
  identitySecret: ""

monitoring:
  # A PodMonitor and a PrometheusRule, for the Prometheus operator. The alerts cover all releases: enable them once.
  podMonitor: false
  alerts: false
  # A ConfigMap for Grafana's sidecar.
  dashboard: false
  # The labels by which Prometheus selects these objects.
  labels: {}

disruptionBudget: {enabled: true, maxUnavailable: 1}

# required, preferred or none.
spread: {nodes: preferred, zones: preferred}
# A podAntiAffinity replaces spread.nodes. The jobs take only the nodeAffinity.
affinity: {}

# The service NAME-client.
service:
  # ClusterIP, NodePort or LoadBalancer. If it is empty, the chart sets no type, and Kubernetes defaults to ClusterIP.
  type: ""
  labels: {}
  annotations: {}

# For all objects but the claims. Pods get these labels too. The label `app` is the chart's own.
commonLabels: {}
commonAnnotations: {}
# For the pods of members and jobs.
podLabels: {}
podAnnotations: {}

clusterDomain: cluster.local
serviceAccountName: ""
priorityClassName: ""
nodeSelector: {}
tolerations: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# Further flags of the members, for example [--auto-compaction-retention=1h].
extraArgs: []
# For the members and the restore. A mount at /tmp replaces the emptyDir there.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
