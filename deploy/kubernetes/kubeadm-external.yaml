# Configuration for `kubeadm init --config` with an external cluster of services (`make deb`) or containers.
# kubeadm checks /version on each endpoint and requires 3.5.24 or later.
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
controlPlaneEndpoint: "control-plane.example:6443"
etcd:
  external:
    endpoints:
      - https://m1.example:2379
      - https://m2.example:2379
      - https://m3.example:2379
    # Copied from the output of `orrery certs --out certs --host m1.example,m2.example,m3.example`.
    caFile: /etc/kubernetes/pki/etcd/ca.crt
    certFile: /etc/kubernetes/pki/apiserver-etcd-client.crt
    keyFile: /etc/kubernetes/pki/apiserver-etcd-client.key
