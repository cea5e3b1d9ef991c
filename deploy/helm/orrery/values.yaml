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
  # generated: the setup job creates the certificates once.
  # cert-manager: cert-manager creates the CAs, and issues and renews the certificates.
  # existing: the Secrets below exist, each with tls.crt, tls.key and ca.crt.
  source: generated
  # Names of the Secrets. Default: FULLNAME-server, FULLNAME-peer and FULLNAME-client.
  serverSecret: ""
  peerSecret: ""
  clientSecret: ""
  # Validity of generated certificates.
  days: 3650
  # Further DNS names and addresses in the server certificate, such as those of a load balancer.
  extraNames: []
  extraIPs: []
  # With cert-manager: existing issuers instead of the chart's CAs, such as {kind: ClusterIssuer, name: internal}.
  # They must fill in ca.crt. Anyone with a certificate from issuerRef can connect.
  issuerRef: {}
  peerIssuerRef: {}
  # With existing Secrets: the common names of the peer certificates. Default: FULLNAME-peer.
  peerCommonNames: []

auth:
  # A job creates the user root and enables authentication. Only `etcdctl auth disable` turns it off again.
  enabled: false
  # A Secret with root's password under `password`, for the jobs and `kubectl exec`. If empty, the client
  # certificate identifies root; without TLS, a password is generated in FULLNAME-root.
  rootPasswordSecret: ""

audit:
  # A job enables auditing, and each member writes a log to its volume. Run `orrery audit disable` before unsetting it.
  enabled: false
  # Prefixes whose reads are logged too.
  reads: []
  # Also prints the lines, for a log collector.
  stdout: false
  # The size of each of the log's two streams.
  size: 256Mi

zones:
  # If set, the members get this region, and the zone in the pod label below.
  region: ""
  # Kubernetes copies this label from the node with the feature gate PodTopologyLabelsAdmission.
  podLabel: topology.kubernetes.io/zone

# One cluster of several releases, each in its own region or Kubernetes cluster.
multiCluster:
  # The same list in every release, including this one: {name: FULLNAME, domain: DOMAIN, replicas: COUNT}.
  # Every member must reach each pod at POD.DOMAIN, on ports 2379 and 2380.
  releases: []
  # For the headless Service, for example to have external-dns publish these names.
  serviceAnnotations: {}

persistence:
  # Enough while the store is under 1 GiB. To fill the quota, provide five times the quota plus 10 GiB; see "Sizing" in the manual.
  # To raise it later, see "Expand the volumes" in the manual.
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
  # The source of the master key: auto (the KMS if set), key-file, kms, or none to decrypt. The backup of
  # an encrypted cluster is restored only with `enabled`, or in plaintext with none.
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
# Another cluster's backup to restore, as in a drill. It is only read, with backup.credentialsSecret.
restoreFrom:
  url: ""
  existingClaim: ""
  # A Secret with that backup's key under `key`.
  keySecret: ""

# Such as 1h. Empty leaves compaction to the clients, as Kubernetes expects.
autoCompactionRetention: 1h
# Space quota in bytes. `orrery capacity set` overrides it.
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

# A job that runs before every change, creates the missing Secrets, and rejects values that would lock the members out.
setup:
  # Without it, the chart creates no Role, nothing is checked, and all Secrets must exist.
  enabled: true
  # The image tag of all jobs. Default: image.tag, or the chart's appVersion if that tag is 0.2 or earlier.
  imageTag: ""
  # The code that the job printed for a rejected change, to apply that change anyway.
  accept: ""
  # For the pods of all jobs, for example to keep a service mesh from adding a sidecar that never exits.
  podLabels: {}
  podAnnotations: {}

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
