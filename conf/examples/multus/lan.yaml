# A secondary interface for pods whose manifest has the annotation
#   k8s.v1.cni.cncf.io/networks: lan
# or, to request an address,
#   k8s.v1.cni.cncf.io/networks: '[{"name": "lan", "ips": ["192.0.2.120"]}]'
# For a single node: each node would allocate the same addresses. For several, replace
# "ranges" and "sticky" by "pool", the name of a cluster pool, and "routes": []. The pod
# keeps the default route of its primary interface.
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata:
  name: lan
  namespace: default
spec:
  config: |
    {
      "cniVersion": "1.0.0",
      "name": "lan",
      "disableGC": true,
      "plugins": [
        {
          "type": "underlay-macvlan",
          "master": "eth1",
          "mode": "bridge",
          "capabilities": {
            "ips": true,
            "mac": true
          },
          "ipam": {
            "type": "underlay",
            "ranges": [
              [
                {
                  "subnet": "192.0.2.0/24",
                  "rangeStart": "192.0.2.100",
                  "rangeEnd": "192.0.2.199",
                  "gateway": "192.0.2.1"
                }
              ]
            ],
            "sticky": true
          }
        }
      ]
    }
