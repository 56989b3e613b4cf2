{{- if .Capabilities.APIVersions.Has "networking.gke.io/v1" }}
# GKE admits critical pods outside of kube-system only if their namespace has a quota for them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: underlay
  namespace: {{ .Release.Namespace }}
spec:
  hard: {pods: 100k}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}]
---
{{- end }}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
# OpenShift admits privileged pods, and those on the network of their node, only with this role.
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: underlay-privileged
  namespace: {{ .Release.Namespace }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:openshift:scc:privileged"}
subjects:
  - {kind: ServiceAccount, name: underlayd, namespace: {{ .Release.Namespace }}}
  - {kind: ServiceAccount, name: underlay-controller, namespace: {{ .Release.Namespace }}}
{{- end }}
