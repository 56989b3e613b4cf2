# The agents of the nodes. What a token of a node may change is limited further by policy.yaml. The ServiceAccount and its Role outlive
# `helm uninstall`: an agent that ends looks whether its DaemonSet was deleted.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: underlayd
  namespace: {{ .Release.Namespace }}
  annotations: {helm.sh/resource-policy: keep}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: underlayd
rules:
  - apiGroups: [underlay-cni.github.io]
    resources: [ippools, networks, bgpconfigurations, serviceaddresssets, controllersets]
    verbs: [get, list, watch]
  - apiGroups: [underlay-cni.github.io]
    resources: [ipblocks]
    verbs: [get, list, watch, create, update, delete]
  # Kubernetes deletes these with the Node.
  - apiGroups: [underlay-cni.github.io]
    resources: [nodeendpoints, nodestates]
    verbs: [get, list, watch, create, update]
  - apiGroups: [underlay-cni.github.io]
    resources: [nodestates/status]
    verbs: [update]
  # The secondary networks of pods, and the pools that pods choose.
  - apiGroups: [""]
    resources: [pods, namespaces]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [pods/status]
    verbs: [patch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [network-attachment-definitions]
    verbs: [get, list, watch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
  # It checks what pods say about virtual machines and IPAMClaims, and follows the migrations of the machines on its node.
  - apiGroups: [kubevirt.io]
    resources: [virtualmachineinstances, virtualmachineinstancemigrations]
    verbs: [get, list, watch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [ipamclaims]
    verbs: [get]
  # An agent watches its own Node, removes the startup taint, and sets the condition NetworkUnavailable. A role cannot
  # name the Node of a token.
  - apiGroups: [""]
    resources: [nodes, nodes/status]
    verbs: [get, list, watch, update]
  # It advertises an extended resource for each network that works on its node.
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
  # Network policies of guarded containers.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list, watch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [multi-networkpolicies]
    verbs: [get, list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies]
    verbs: [get, list, watch]
  # These CRDs may be installed at any time.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames:
      - clusternetworkpolicies.policy.networking.k8s.io
      - multi-networkpolicies.k8s.cni.cncf.io
      - network-attachment-definitions.k8s.cni.cncf.io
    verbs: [list, watch]
  # `underlayctl trace` follows Services. Agents watch them only for egress policies on Linux before 6.4, which do not see their translation.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: underlayd
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: underlayd}
subjects:
  - {kind: ServiceAccount, name: underlayd, namespace: {{ .Release.Namespace }}}
---
# Each agent holds a Lease, and watches it for challenges.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: underlayd
  namespace: {{ .Release.Namespace }}
  annotations: {helm.sh/resource-policy: keep}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [underlayd]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: underlayd
  namespace: {{ .Release.Namespace }}
  annotations: {helm.sh/resource-policy: keep}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: underlayd}
subjects:
  - {kind: ServiceAccount, name: underlayd, namespace: {{ .Release.Namespace }}}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: underlay-controller
  namespace: {{ .Release.Namespace }}
---
# The controller that leads renews a Lease. Controllers challenge those of nodes that were removed or are out of service, and delete
# them if no agent answers.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: underlay-controller
  namespace: {{ .Release.Namespace }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update, delete]
---
# A node that is out of service is off only if its kubelet has stopped renewing its Lease.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: underlay-controller-kubelets
  namespace: kube-node-lease
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: underlay-controller-kubelets
  namespace: kube-node-lease
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: underlay-controller-kubelets}
subjects:
  - {kind: ServiceAccount, name: underlay-controller, namespace: {{ .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: underlay-controller
  namespace: {{ .Release.Namespace }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: underlay-controller}
subjects:
  - {kind: ServiceAccount, name: underlay-controller, namespace: {{ .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: underlay-controller
rules:
  # It sets and removes their finalizers, and releases the blocks of removed nodes.
  - apiGroups: [underlay-cni.github.io]
    resources: [ippools, ipblocks]
    verbs: [get, list, watch, update, delete]
  - apiGroups: [underlay-cni.github.io]
    resources: [networks, nodeendpoints, nodestates]
    verbs: [get, list, watch]
  - apiGroups: [underlay-cni.github.io]
    resources: [ippools/status, networks/status]
    verbs: [update]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [network-attachment-definitions]
    verbs: [list, watch, create, update, delete]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [list, watch]
  # It computes the address sets of network policies for the agents.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [multi-networkpolicies]
    verbs: [list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames:
      - clusternetworkpolicies.policy.networking.k8s.io
      - ipamclaims.k8s.cni.cncf.io
      - multi-networkpolicies.k8s.cni.cncf.io
      - network-attachment-definitions.k8s.cni.cncf.io
      - virtualmachineinstances.kubevirt.io
      - virtualmachines.kubevirt.io
    verbs: [list, watch]
  # It frees the addresses that are reserved for owners which no longer exist.
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get, list, watch]
  - apiGroups: [kubevirt.io]
    resources: [virtualmachines, virtualmachineinstances]
    verbs: [get, list, watch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [ipamclaims]
    verbs: [get, list, watch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [ipamclaims/status]
    verbs: [patch]
  # It writes the endpoints of Services on secondary networks. The admission plugin OwnerReferencesPermissionEnforcement asks for the finalizers.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch, create, update, delete]
  - apiGroups: [""]
    resources: [services/finalizers]
    verbs: [update]
  # It publishes the addresses of all Services for the agents, and its own.
  - apiGroups: [""]
    resources: [services]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list, watch]
  - apiGroups: [underlay-cni.github.io]
    resources: [serviceaddresssets, controllersets]
    verbs: [get, list, watch, create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: underlay-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: underlay-controller}
subjects:
  - {kind: ServiceAccount, name: underlay-controller, namespace: {{ .Release.Namespace }}}
---
# What the roles view, edit and admin of Kubernetes may do.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: underlay-view
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [underlay-cni.github.io]
    resources: [ippools, networks, ipblocks, nodeendpoints, nodestates, bgpconfigurations, serviceaddresssets, controllersets]
    verbs: [get, list, watch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [network-attachment-definitions, multi-networkpolicies, ipamclaims]
    verbs: [get, list, watch]
---
# Those who may write a NetworkPolicy may also write a MultiNetworkPolicy.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: underlay-edit
  labels:
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [k8s.cni.cncf.io]
    resources: [multi-networkpolicies]
    verbs: [create, update, patch, delete, deletecollection]
