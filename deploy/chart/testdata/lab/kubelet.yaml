apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
# With this feature, the kubelet accepts that it cannot lower its OOM score.
featureGates: {KubeletInUserNamespace: true}
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
volumePluginDir: /var/lib/volume-plugins
clusterDomain: cluster.local
clusterDNS: [192.0.2.1]
resolvConf: ""
# The state of the machine's memory and disks must not end pods or delete images.
failSwapOn: false
evictionHard: {memory.available: "0%"}
imageGCHighThresholdPercent: 100
