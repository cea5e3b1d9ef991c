# Configuration for `kubeadm init --config` and `kubeadm join` that replaces etcd's image with Orrery's.
# kubeadm runs imageRepository/etcd:imageTag. The tag must be a semantic version no older than the installed
# etcd's, or `kubeadm upgrade` skips it.
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
# The other control plane images are unchanged.
controlPlaneEndpoint: "control-plane.example:6443"
etcd:
  local:
    imageRepository: registry.example/orrery
    imageTag: 3.7.0-orrery.0.3.0
    dataDir: /var/lib/etcd
    # Any etcd flag, without the leading dashes.
    extraArgs:
      - {name: quota-backend-bytes, value: "8589934592"}
      - {name: auto-disarm-nospace, value: "true"}
