apiVersion: v2
name: underlay
description: Pods on the network of the nodes, with one pool of addresses for the whole cluster
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.33.0-0"
home: https://github.com/underlay-cni/underlay
sources: [https://github.com/underlay-cni/underlay]
