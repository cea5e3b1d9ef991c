# Three members with mutual TLS for clients and peers, at https://localhost:2379, :22379 and :32379. See
# docs/operate/deploy.md.
#
# ORRERY_ENCRYPTION_KEY_FILE=/keys/master.key encrypts the data with a generated key. See docs/operate/encryption.md.
#
# The `kubernetes` profile adds an API server and simulated nodes. See docs/get-started/kubernetes.md.
#
# The `traces` profile, with ORRERY_TRACES=true, shows a trace of every request at http://localhost:16686. See
# docs/operate/tracing.md.

x-image: &image
  image: orrery
  user: orrery
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    args:
      LAYER: ${ORRERY_IMAGE_LAYER:-source}

# Prepares files, since Orrery's image has no shell. 10001 is the user `orrery`.
x-shell: &shell
  image: debian:bookworm-slim
  network_mode: none

x-member: &member
  <<: *image
  depends_on:
    certs:
      condition: service_completed_successfully
    keys:
      condition: service_completed_successfully
  restart: unless-stopped
  # Allows time to transfer leadership and flush.
  stop_grace_period: 30s
  healthcheck:
    test:
      - CMD
      - etcdctl
      - --endpoints=https://127.0.0.1:2379
      - --cacert=/certs/ca.crt
      - --cert=/certs/etcdclient.crt
      - --key=/certs/etcdclient.key
      - endpoint
      - health
    interval: 5s
    timeout: 5s
    retries: 5
    start_period: 30s

x-environment: &environment
  ETCD_DATA_DIR: /var/lib/orrery/data
  ETCD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: https://0.0.0.0:2380
  ETCD_LISTEN_METRICS_URLS: http://127.0.0.1:2381
  ETCD_MEMBERS: m1=https://m1:2380,m2=https://m2:2380,m3=https://m3:2380
  ETCD_CERT_FILE: /certs/server.crt
  ETCD_KEY_FILE: /certs/server.key
  ETCD_TRUSTED_CA_FILE: /certs/client-ca.crt
  ETCD_CLIENT_CERT_AUTH: "true"
  ETCD_PEER_CERT_FILE: /certs/peer.crt
  ETCD_PEER_KEY_FILE: /certs/peer.key
  ETCD_PEER_TRUSTED_CA_FILE: /certs/peer-ca.crt
  ETCD_PEER_CLIENT_CERT_AUTH: "true"
  ETCD_ENCRYPTION_KEY_FILE: ${ORRERY_ENCRYPTION_KEY_FILE:-}
  ETCD_ENCRYPT_WITH: ${ORRERY_ENCRYPT_WITH:-auto}
  ETCD_ENABLE_DISTRIBUTED_TRACING: ${ORRERY_TRACES:-false}
  ETCD_DISTRIBUTED_TRACING_ADDRESS: jaeger:4317
  # Samples per million requests.
  ETCD_DISTRIBUTED_TRACING_SAMPLING_RATE: ${ORRERY_TRACES_RATE:-1000000}

services:
  # Generates the certificates if they are missing, then exits. The CAs' keys stay in the volume `certs`, which no running
  # container mounts.
  generate-certs:
    <<: *image
    container_name: orrery-generate-certs
    command: [orrery, certs, --out=/certs, "--host=m1,m2,m3,localhost,127.0.0.1"]
    network_mode: none
    volumes: [certs:/certs]

  # Copies the certificates for the members, then exits.
  certs:
    <<: *shell
    container_name: orrery-certs
    working_dir: /certs
    command: [bash, -ec, "cp --preserve=mode,ownership {ca,client-ca,peer-ca}.crt {server,peer,etcdclient}.{crt,key} /copies"]
    depends_on:
      generate-certs:
        condition: service_completed_successfully
    volumes: [certs:/certs:ro, member-certs:/copies]

  # Generates a master key if there is none, then exits.
  keys:
    <<: *shell
    container_name: orrery-keys
    working_dir: /keys
    command:
      - bash
      - -ec
      - >-
        umask 077;
        [ -e master.key ] || { head -c 32 /dev/urandom | base64 >new; chown 10001:10001 new; sync new; mv new master.key; sync .; }
    volumes: [keys:/keys]

  m1:
    <<: *member
    container_name: orrery-m1
    environment:
      <<: *environment
      ETCD_NAME: m1
      ETCD_DISTRIBUTED_TRACING_INSTANCE_ID: m1
      ETCD_ADVERTISE_CLIENT_URLS: https://localhost:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://m1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: [m1:/var/lib/orrery, member-certs:/certs:ro, keys:/keys:ro]

  m2:
    <<: *member
    container_name: orrery-m2
    environment:
      <<: *environment
      ETCD_NAME: m2
      ETCD_DISTRIBUTED_TRACING_INSTANCE_ID: m2
      ETCD_ADVERTISE_CLIENT_URLS: https://localhost:22379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://m2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: [m2:/var/lib/orrery, member-certs:/certs:ro, keys:/keys:ro]

  m3:
    <<: *member
    container_name: orrery-m3
    environment:
      <<: *environment
      ETCD_NAME: m3
      ETCD_DISTRIBUTED_TRACING_INSTANCE_ID: m3
      ETCD_ADVERTISE_CLIENT_URLS: https://localhost:32379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://m3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: [m3:/var/lib/orrery, member-certs:/certs:ro, keys:/keys:ro]

  # Trace collector and UI, with in-memory storage.
  jaeger:
    image: jaegertracing/jaeger:2.13.0
    container_name: orrery-jaeger
    # Some Jaeger releases listen only on localhost by default.
    command: [--set, "receivers.otlp.protocols.grpc.endpoint=0.0.0.0:4317"]
    profiles: [traces]
    ports: ["127.0.0.1:16686:16686"]
    restart: unless-stopped

  # Generates the API server's certificates. That for peers is for service accounts: its key signs their tokens.
  kubernetes-certs:
    <<: *image
    container_name: orrery-kubernetes-certs
    command: [orrery, certs, --out=/certs, "--host=kube-apiserver,localhost,127.0.0.1"]
    network_mode: none
    profiles: [kubernetes]
    volumes: [kubernetes:/certs]

  # Generates the other files for the API server and its clients.
  kubernetes-files:
    <<: *shell
    container_name: orrery-kubernetes-files
    user: "10001:10001"
    command: [bash, /make-files.sh]
    depends_on:
      kubernetes-certs:
        condition: service_completed_successfully
    profiles: [kubernetes]
    volumes: [kubernetes:/certs, ./kubernetes/make-files.sh:/make-files.sh:ro]

  # Copies the client certificate for the API server.
  client-certs:
    <<: *shell
    container_name: orrery-client-certs
    working_dir: /certs
    command: [cp, "--preserve=mode,ownership", ca.crt, etcdclient.crt, etcdclient.key, /copies]
    depends_on:
      generate-certs:
        condition: service_completed_successfully
    profiles: [kubernetes]
    volumes: [certs:/certs:ro, client-certs:/copies]

  kube-apiserver:
    image: registry.k8s.io/kube-apiserver:v1.37.1
    container_name: orrery-kube-apiserver
    entrypoint:
      - kube-apiserver
      - --etcd-servers=https://m1:2379,https://m2:2379,https://m3:2379
      - --etcd-cafile=/certs/ca.crt
      - --etcd-certfile=/certs/etcdclient.crt
      - --etcd-keyfile=/certs/etcdclient.key
      - --tls-cert-file=/kubernetes/server.crt
      - --tls-private-key-file=/kubernetes/server.key
      - --token-auth-file=/kubernetes/tokens.csv
      - --authorization-mode=Node,RBAC
      - --service-cluster-ip-range=10.96.0.0/16
      - --service-account-issuer=https://kubernetes.default.svc
      - --service-account-key-file=/kubernetes/peer.crt
      - --service-account-signing-key-file=/kubernetes/peer.key
      # The controller that issues service account tokens does not run here.
      - --disable-admission-plugins=ServiceAccount
    depends_on:
      client-certs:
        condition: service_completed_successfully
      kubernetes-files:
        condition: service_completed_successfully
      m1:
        condition: service_healthy
      m2:
        condition: service_healthy
      m3:
        condition: service_healthy
    profiles: [kubernetes]
    restart: unless-stopped
    ports: ["127.0.0.1:6443:6443"]
    volumes: [client-certs:/certs:ro, kubernetes:/kubernetes:ro]

  # Creates the nodes, retrying until the API server accepts them.
  kubernetes-nodes:
    image: registry.k8s.io/kubectl:v1.37.1
    container_name: orrery-kubernetes-nodes
    command: [--kubeconfig=/kubernetes/kubeconfig.inside, apply, --filename=/nodes.yaml]
    depends_on: [kube-apiserver]
    profiles: [kubernetes]
    restart: on-failure
    volumes: [kubernetes:/kubernetes:ro, ./kubernetes/nodes.yaml:/nodes.yaml:ro]

  # Simulates the nodes' kubelets.
  kwok:
    image: registry.k8s.io/kwok/kwok:v0.8.0
    container_name: orrery-kwok
    command:
      - --kubeconfig=/kubernetes/kubeconfig.inside
      - --config=/kwok.yaml
      - --manage-all-nodes=true
      - --node-lease-duration-seconds=40
    depends_on: [kube-apiserver]
    profiles: [kubernetes]
    restart: unless-stopped
    volumes: [kubernetes:/kubernetes:ro, ./kubernetes/kwok.yaml:/kwok.yaml:ro]

volumes:
  certs:
  client-certs:
  keys:
  kubernetes:
  member-certs:
  m1:
  m2:
  m3:
