apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata:
  name: lan
spec:
  ipv4:
    ranges:
      - {subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.199, gateway: 192.0.2.1}
  ipv6:
    ranges:
      - {subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::199", gateway: "2001:db8::1"}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata:
  name: lan
spec:
  type: Macvlan
  macvlan:
    parent: eth1
  guard: {}
  ipam:
    pool: lan
  namespaceSelector:
    matchLabels:
      kubernetes.io/metadata.name: default
