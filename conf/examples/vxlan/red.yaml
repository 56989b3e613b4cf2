# The pool and the segment of segment-tenant.conflist. The cluster chooses the VNI.
apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata:
  name: red
spec:
  tenant: red
  ipv4:
    ranges:
      - subnet: 10.7.0.0/24
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata:
  name: red
spec:
  type: Segment
  tenant: red
  ipam:
    pool: red
