{{- $name := "ipamclaims.k8s.cni.cncf.io" }}
{{- if include "underlay.ownsCRD" (list $name .) }}
# The resource of the Network Plumbing Working Group for addresses that outlive a pod. KubeVirt's ipam-extensions uses it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {{ $name }}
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
{{- end }}
