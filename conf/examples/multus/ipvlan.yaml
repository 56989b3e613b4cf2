# A secondary interface for pods, if a switch port accepts only one MAC address.
# Their manifest needs the annotation
#   k8s.v1.cni.cncf.io/networks: ipvlan
# Pods on one node reach each other directly, but not their node. All networks on
# eth1 must be ipvlan with this mode and flag; for others, use another interface, or
# "vlan". This is for a single node; see lan.yaml for several.
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata:
  name: ipvlan
  namespace: default
spec:
  config: |
    {
      "cniVersion": "1.0.0",
      "name": "ipvlan",
      "disableGC": true,
      "plugins": [
        {
          "type": "underlay-ipvlan",
          "master": "eth1",
          "mode": "l2",
          "flag": "bridge",
          "capabilities": {
            "ips": true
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
