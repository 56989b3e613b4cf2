# A secondary network whose pods get their addresses from the DHCP server on eth1.
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata:
  name: office
spec:
  type: Macvlan
  macvlan:
    parent: eth1
  ipam:
    dhcp: {}
  guard: {}
  namespaceSelector:
    matchLabels:
      kubernetes.io/metadata.name: default
