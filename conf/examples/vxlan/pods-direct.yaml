# As pods.yaml, but nodes that share a subnet reach each other without VXLAN.
apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata:
  name: pods
spec:
  mode: Routed
  ipv4:
    ranges:
      - subnet: 10.244.0.0/16
  blockSize:
    ipv4: 24
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata:
  name: pods
spec:
  type: VXLAN
  vxlan:
    vni: 1
    port: 8472
    directRouting: true
  ipam:
    pool: pods
