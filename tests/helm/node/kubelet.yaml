apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDomain: cluster.local
clusterDNS: ["@NODE_IP@"]
resolvConf: ""
podLogsDir: "@WORK@/logs/pods"
volumePluginDir: "@WORK@/plugins"

# The kubelet does not own the machine, so it neither configures it nor reacts to its usage.
featureGates:
  KubeletInUserNamespace: true
  # Without cgroups, kubelet 1.34 can panic in its code for resizing pods.
  InPlacePodVerticalScaling: false
protectKernelDefaults: true
cgroupsPerQOS: false
enforceNodeAllocatable: []
oomScoreAdj: 0
failSwapOn: false
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
