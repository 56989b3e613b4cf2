# Resources that other projects use, too. To delete this file deletes their objects. By `make manifest`.
---
# Source: underlay/templates/ipamclaims.yaml
# The resource of the Network Plumbing Working Group for addresses that outlive a pod. KubeVirt's ipam-extensions uses it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: ipamclaims.k8s.cni.cncf.io
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names:
    kind: IPAMClaim
    listKind: IPAMClaimList
    plural: ipamclaims
    singular: ipamclaim
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          description: Keeps the addresses of the pods that name it by ipam-claim-reference, for as long as it exists.
          type: object
          properties:
            spec:
              type: object
              required: [network, interface]
              properties:
                network: {type: string, description: "The name in the CNI configuration."}
                interface: {type: string, description: "The name of the interface in the pod. It may be empty."}
            status:
              type: object
              required: [ips]
              properties:
                ips: {type: array, items: {type: string}, description: "The addresses, with their prefix lengths."}
                ownerPod: {type: object, properties: {name: {type: string}}, description: "The pod that uses them."}
                conditions:
                  type: array
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string}
                      message: {type: string}
                      lastTransitionTime: {type: string, format: date-time}
                      observedGeneration: {type: integer, format: int64}
---
# Source: underlay/templates/multinetworkpolicies.yaml
# The resource of the Network Plumbing Working Group: a NetworkPolicy for secondary networks of pods.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: multi-networkpolicies.k8s.cni.cncf.io
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names:
    kind: MultiNetworkPolicy
    listKind: MultiNetworkPolicyList
    plural: multi-networkpolicies
    singular: multi-networkpolicy
    shortNames: [multi-policy]
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: |-
            Who may reach pods on the networks that the annotation k8s.v1.cni.cncf.io/policy-for names, and whom they may reach. The
            specification is that of a NetworkPolicy.
          type: object
          properties:
            spec:
              type: object
              required: [podSelector]
              properties:
                podSelector: {type: object, properties: {
                  matchLabels: {type: object, additionalProperties: {type: string}},
                  matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                    key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}}
                policyTypes: {type: array, items: {type: string, enum: [Ingress, Egress]}}
                ingress:
                  type: array
                  items:
                    type: object
                    properties:
                      from: {type: array, items: {type: object, properties: {
                        podSelector: {type: object, properties: {
                        matchLabels: {type: object, additionalProperties: {type: string}},
                        matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                          key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}}, namespaceSelector: {type: object, properties: {
                        matchLabels: {type: object, additionalProperties: {type: string}},
                        matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                          key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}},
                        ipBlock: {type: object, required: [cidr], properties: {cidr: {type: string}, except: {type: array, items: {type: string}}}}}}}
                      ports: {type: array, items: {type: object, properties: {
                        protocol: {type: string, enum: [TCP, UDP, SCTP, ICMP]}, port: {x-kubernetes-int-or-string: true}, endPort: {type: integer}}}}
                egress:
                  type: array
                  items:
                    type: object
                    properties:
                      to: {type: array, items: {type: object, properties: {
                        podSelector: {type: object, properties: {
                        matchLabels: {type: object, additionalProperties: {type: string}},
                        matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                          key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}}, namespaceSelector: {type: object, properties: {
                        matchLabels: {type: object, additionalProperties: {type: string}},
                        matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                          key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}},
                        ipBlock: {type: object, required: [cidr], properties: {cidr: {type: string}, except: {type: array, items: {type: string}}}}}}}
                      ports: {type: array, items: {type: object, properties: {
                        protocol: {type: string, enum: [TCP, UDP, SCTP, ICMP]}, port: {x-kubernetes-int-or-string: true}, endPort: {type: integer}}}}
---
# Source: underlay/templates/networkattachmentdefinitions.yaml
# The resource of the Network Plumbing Working Group. Multus brings it, too.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: network-attachment-definitions.k8s.cni.cncf.io
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names:
    kind: NetworkAttachmentDefinition
    listKind: NetworkAttachmentDefinitionList
    plural: network-attachment-definitions
    singular: network-attachment-definition
    shortNames: [net-attach-def]
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: A network that pods can be attached to, by the annotation k8s.v1.cni.cncf.io/networks.
          type: object
          properties:
            spec:
              type: object
              properties:
                config: {type: string, description: "Network configuration, or list, of the CNI specification."}
