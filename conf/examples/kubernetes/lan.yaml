apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata:
  name: lan
spec:
  mode: flat
  ranges:
    - - subnet: 192.0.2.0/24
        rangeStart: 192.0.2.100
        rangeEnd: 192.0.2.199
        gateway: 192.0.2.1
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata:
  name: lan
spec:
  type: macvlan
  interface: eth1
  pool: lan
  namespaces: [default]
