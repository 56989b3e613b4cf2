apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata:
  name: tenant-a
spec:
  ipv4:
    ranges:
      - subnet: 192.0.2.0/24
        start: 192.0.2.100
        end: 192.0.2.199
        gateway: 192.0.2.1
  ipv6:
    ranges:
      - subnet: 2001:db8::/64
        start: 2001:db8::100
        end: 2001:db8::1ff
        gateway: 2001:db8::1
  routes:
    - dst: 0.0.0.0/0
    - dst: "::/0"
