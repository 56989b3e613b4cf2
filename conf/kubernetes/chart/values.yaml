# The image of all programs. Default: ghcr.io/underlay-cni/underlay, with the version of the chart.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Folders of the nodes in which the container runtime looks for CNI plugins and configurations.
# k3s: /var/lib/rancher/k3s/data/cni and /var/lib/rancher/k3s/agent/etc/cni/net.d. RKE2: /opt/cni/bin and /etc/cni/net.d.
cniBinDir: /opt/cni/bin
cniConfDir: /etc/cni/net.d

# The CustomResourceDefinitions that Multus and KubeVirt's ipam-extensions bring, too. Helm leaves out those that exist. If another tool
# renders the chart, such as Argo CD, and the cluster has Multus, set this to false.
multusCRDs: true

# The primary network of pods, instead of that of another project: a Network of type HostGW,
# VXLAN, Macvlan or IPVlan.
primaryNetwork: ""

# The address of the API server, for a cluster in which the Service kubernetes does not work before underlay does, or
# kube-proxy starts later. By default, the agents and the controller use that Service.
k8sServiceHost: ""
k8sServicePort: 6443

# The lowest level that the agents and the controller log: debug, info, warn or error.
logLevel: info

# All controllers serve agents, and one leads. With podMonitor, each needs a node of its own.
controllerReplicas: 2
# The TCP port of their nodes at which agents connect, with mutual TLS. Firewalls between nodes have to allow it.
controllerPort: 9144

# Keys of underlayd.json for all nodes, such as interfaces: {lan: {match: "eth1|enp3s0"}}.
config: {}

# The Secrets in the namespace of the agents that passwordSecretRef of a BGPConfiguration may name. They need not exist yet.
bgpSecrets: [bgp]

# Of each agent, in a cluster of any size. Set no memory limit: the kernel may count the connections of guarded pods as memory of the agent.
resources:
  requests: {cpu: 20m, memory: 100Mi}
# Of each controller. The request is for 1,000 nodes and 30,000 pods, the limit for 5,000 and 150,000; see conf/docs/operations/sizing.md.
controllerResources:
  requests: {cpu: 50m, memory: 256Mi}
  limits: {memory: 2Gi}
nodeSelector: {kubernetes.io/os: linux}
# Further tolerations of the controller, for clusters in which all nodes have taints. The agents tolerate every taint.
tolerations: []

# For the Prometheus operator: a PodMonitor, with which the agents serve their metrics by HTTP at port 9142 of the nodes and
# the controllers at 9143, and a PrometheusRule.
# The operator may select them by labels, such as {release: kube-prometheus-stack}.
podMonitor: false
prometheusRule: false
monitoringLabels: {}
# For the sidecar of Grafana: a ConfigMap with the label grafana_dashboard.
grafanaDashboard: false
