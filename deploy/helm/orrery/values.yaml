# See docs/operate/helm.md in Orrery's repository.

# Number of members. Change it with `helm upgrade`, not with `kubectl scale`. 0 stops the cluster and
# keeps its data.
replicas: 3

image:
  repository: localhost/orrery
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Replaces the name of the resources. It is part of the members' names and URLs, so it must not change.
fullnameOverride: ""
clusterDomain: cluster.local

tls:
  # Mutual TLS for clients and peers, with separate CAs. It cannot be changed after the installation.
  enabled: true
  # generated: Helm creates the certificates once and keeps them.
  # cert-manager: cert-manager creates the CAs, and issues and renews the certificates.
  # existing: the Secrets below exist, each with tls.crt, tls.key and ca.crt.
  source: generated
  # Names of the Secrets. Default: FULLNAME-server, FULLNAME-peer and FULLNAME-client.
  serverSecret: ""
  peerSecret: ""
  clientSecret: ""
  # Validity of generated certificates.
  days: 3650

persistence:
  size: 8Gi
  # Defaults to the cluster's default class.
  storageClass: ""

encryption:
  # Encrypts the volumes' content. To turn it off again, first set `with` to none.
  enabled: false
  # A Secret with the master keys under `key`. If empty, a key is generated; keep a copy elsewhere.
  keySecret: ""
  # The socket of a KMS v2 plugin in extraContainers, such as unix:///kms/socket.
  kms: ""
  # The source of the master key: auto (the KMS if set), key-file, kms, or none to decrypt.
  with: auto

backup:
  # s3://BUCKET/PATH, az://CONTAINER/PATH or gs://BUCKET/PATH.
  url: ""
  # Instead of a URL, a ReadWriteMany claim.
  existingClaim: ""
  # A Secret with the encryption key under `key`. If empty, a key is generated; keep a copy elsewhere.
  keySecret: ""
  # Further such Secrets, whose keys only decrypt. For key rotation.
  otherKeySecrets: []
  # A Secret with the store's credentials as variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  retentionDays: 7

# What to do if all volumes are empty and the backup is not: latest, a revision, a time such as
# "2026-12-20T14:03:07Z", or none for an empty store. If unset, the members wait.
restore: ""
# The history to restore, if the backup holds several unrelated ones.
restoreHistory: ""

# Such as 1h. Empty leaves compaction to the clients, as Kubernetes expects.
autoCompactionRetention: 1h
# Space quota in bytes. The volume should be three times as large.
quotaBackendBytes: 2147483648
# Serves the read-only web UI at /ui on the client port.
ui: true

# Further flags, such as --log-level=debug, and variables, volumes, mounts and sidecars of the members.
extraArgs: []
extraContainers: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The members size their caches from the memory limit.
resources:
  requests:
    cpu: 100m
    memory: 512Mi
  limits:
    memory: 2Gi

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

service:
  type: ClusterIP
  annotations: {}

serviceAccount:
  # For workload identities of the backup store. The account has no rights at the Kubernetes API.
  annotations: {}

podDisruptionBudget:
  enabled: true

# ScheduleAnyway prefers different zones and nodes; DoNotSchedule requires them.
spread:
  zones: ScheduleAnyway
  nodes: ScheduleAnyway

nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
podAnnotations: {}
podLabels: {}

# Jobs that run `orrery members set` when `replicas` changes. Without them, run it before shrinking.
membershipJobs:
  enabled: true

monitoring:
  # A PodMonitor and a PrometheusRule. Needs the Prometheus Operator.
  enabled: false
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard: false
  # Labels by which Prometheus selects these resources.
  labels: {}
