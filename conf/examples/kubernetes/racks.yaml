# One network for two racks with a router between them. The nodes have the label rack.
apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata:
  name: lan
spec:
  ipv4:
    ranges:
      - subnet: 10.20.1.0/24
        gateway: 10.20.1.1
        nodeSelector:
          matchLabels: {rack: "1"}
      - subnet: 10.20.2.0/24
        gateway: 10.20.2.1
        nodeSelector:
          matchLabels: {rack: "2"}
  # A prefix that has the subnets of all racks.
  routes:
    - dst: 10.20.0.0/16
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata:
  name: lan
spec:
  type: Macvlan
  macvlan:
    parent: eth2
  ipam:
    pool: lan
  namespaceSelector:
    matchLabels:
      kubernetes.io/metadata.name: default
