apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata:
  name: pods
spec:
  mode: Routed
  ipv4:
    ranges:
      - subnet: 10.5.0.0/16
  ipv6:
    ranges:
      - subnet: fd00:5::/64
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata:
  name: pods
spec:
  type: HostGW
  hostgw:
    viaRouters: true
  ipam:
    pool: pods
