{{- /* A policy for requests of agents. Its validations get the name of the Node that the agent's token is bound to. */}}
{{- define "underlay.policy" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ .name }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {{ dict "apiGroups" (list .group) "apiVersions" (list "*") "resources" .resources "operations" (list "CREATE" "UPDATE" "DELETE") | toJson }}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:{{ .namespace }}:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    {{- /* Kubernetes deletes an object whose owner does not exist. */}}
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: {{ .expression | quote }}
      reason: Forbidden
      message: {{ .message }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ .name }}
spec:
  policyName: {{ .name }}
  validationActions: [Deny]
{{- end }}
{{- $namespace := .Release.Namespace }}
{{- $oldNode := "oldObject.spec.?node.orValue('')" }}
{{- $node := "object.spec.?node.orValue('')" }}
{{- $oldStandby := "oldObject.spec.?standby.orValue('')" }}
{{- $standby := "object.spec.?standby.orValue('')" }}
{{- /* A block without a standby: one of the node, or one that is reserved and belongs to no node. */}}
{{- $own := printf "(oldObject == null || %s in ['', variables.node] && %s == '') && (object == null || %s in ['', variables.node] && %s == '')" $oldNode $oldStandby $node $standby }}
{{- /* Any other block stays that of its owner, and of the instance of its virtual machine. */}}
{{- $sameOwner := "variables.sameMetadata && ['pool', 'poolUID', 'cidr', 'owner', 'namespace', 'reservedAt'].all(k, object.spec[?k] == oldObject.spec[?k]) && ['interface', 'instance'].all(k, object.spec.?reservation[?k] == oldObject.spec.?reservation[?k])" }}
{{- /* Any agent may request its release, and enter or remove its own node as the standby. The schema allows a standby only for a virtual machine. */}}
{{- $other := printf "['node', 'ledger', 'inUse', 'mac', 'reservation'].all(k, object.spec[?k] == oldObject.spec[?k]) && (%[1]s == %[2]s || %[1]s in ['', variables.node] && %[2]s in ['', variables.node])" $oldStandby $standby }}
{{- /* The holder keeps the standby, or hands the block to it. The standby may swap the two. */}}
{{- $holder := printf "%[1]s == variables.node && %[3]s != '' && (%[2]s == %[1]s && %[4]s == %[3]s || %[2]s == %[3]s && %[4]s == '')" $oldNode $node $oldStandby $standby }}
{{- $swap := printf "%[3]s == variables.node && %[2]s == %[3]s && %[4]s == %[1]s" $oldNode $node $oldStandby $standby }}
{{- include "underlay.policy" (dict "name" "underlay-blocks" "namespace" $namespace "group" "underlay-cni.github.io" "resources" (list "ipblocks")
    "expression" (printf "variables.node != '' && (%s || %s && (%s || %s || %s))" $own $sameOwner $other $holder $swap)
    "message" "an agent may change only the blocks of its own node, and has to keep the other node of a live migration") }}
{{- /* Kubernetes deletes the objects of a node with their owner, unless they have a finalizer. */}}
{{- $owned := "!has(object.metadata.finalizers) && has(object.metadata.ownerReferences) && object.metadata.ownerReferences.all(r, r.apiVersion == 'v1' && r.kind == 'Node' && r.name == variables.node)" }}
{{- include "underlay.policy" (dict "name" "underlay-node-objects" "namespace" $namespace "group" "underlay-cni.github.io" "resources" (list "nodeendpoints" "nodestates" "nodestates/status")
    "expression" (printf "object != null && object.metadata.name == variables.node && %s" $owned)
    "message" "an agent may write only the NodeEndpoint and the NodeState of its own node, with that Node as their owner") }}
{{- $sameButTaints := "[object.spec, oldObject.spec].all(s, s.all(k, k == 'taints' || object.spec[?k] == oldObject.spec[?k]))" }}
{{- $noStartupTaint := "object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(t, t.key != 'underlay-cni.github.io/agent-not-ready')" }}
{{- include "underlay.policy" (dict "name" "underlay-nodes" "namespace" $namespace "group" "" "resources" (list "nodes" "nodes/status")
    "expression" (printf "variables.sameMetadata && object.metadata.?annotations == oldObject.metadata.?annotations && object.metadata.name == variables.node && (object.spec == oldObject.spec || %s && %s)" $sameButTaints $noStartupTaint)
    "message" "an agent may change only the status of its own Node, and remove its startup taint; if a mutating policy changes the metadata of Nodes, exclude the agents from it") }}
{{- include "underlay.policy" (dict "name" "underlay-leases" "namespace" $namespace "group" "coordination.k8s.io" "resources" (list "leases")
    "expression" "request.name == 'node.' + variables.node" "message" "an agent may change only the Lease of its own node") }}
{{- include "underlay.policy" (dict "name" "underlay-pods" "namespace" $namespace "group" "" "resources" (list "pods/status")
    "expression" "variables.sameMetadata && object.spec.nodeName == variables.node" "message" "an agent may change only the status and annotations of pods on its own node") }}
---
# Network policies and Services trust the addresses in the annotation network-status, like those in the status of a pod. So whoever may not write the
# status may not write the annotation either. Multus and the agents write it with the status.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-network-status
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: ["*"], resources: [pods], operations: [CREATE, UPDATE]}
  matchConditions:
    - name: annotation
      expression: object.metadata.?annotations[?'k8s.v1.cni.cncf.io/network-status'].hasValue()
  validations:
    - expression: >-
        oldObject != null && oldObject.metadata.?annotations[?'k8s.v1.cni.cncf.io/network-status'] == object.metadata.?annotations[?'k8s.v1.cni.cncf.io/network-status'] ||
        authorizer.group('').resource('pods').subresource('status').namespace(request.namespace).check('update').allowed()
      reason: Forbidden
      message: remove the annotation k8s.v1.cni.cncf.io/network-status (with kubectl debug, use --profile=general); only those who may update the status of pods may write it
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-network-status
spec:
  policyName: underlay-network-status
  validationActions: [Deny]
---
# A launcher gets the addresses of its virtual machine, and the objects of KubeVirt name it only after its ADD. So whoever may not change the
# machine may not make a pod its launcher, or the target of its migration. Agents take no pod without this label for one.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-launchers
spec:
  failurePolicy: Fail
  matchConstraints:
    objectSelector:
      matchExpressions: [{key: kubevirt.io/created-by, operator: Exists}]
    resourceRules:
      - {apiGroups: [""], apiVersions: ["*"], resources: [pods], operations: [CREATE, UPDATE]}
  matchConditions:
    - name: launcher
      expression: object.metadata.?ownerReferences.orValue([]).exists(r, r.kind == 'VirtualMachineInstance')
  validations:
    - expression: >-
        oldObject != null && oldObject.metadata.?ownerReferences == object.metadata.?ownerReferences &&
        ['kubevirt.io/created-by', 'kubevirt.io/migrationJobUID'].all(k, oldObject.metadata.?labels[?k] == object.metadata.?labels[?k]) ||
        authorizer.group('kubevirt.io').resource('virtualmachineinstances').namespace(request.namespace).check('update').allowed()
      reason: Forbidden
      message: only those who may update VirtualMachineInstances may make a pod the launcher of one
    - expression: >-
        !object.metadata.?annotations[?'underlay-cni.github.io/migration-source-ready'].hasValue() ||
        oldObject != null && oldObject.metadata.?ownerReferences == object.metadata.?ownerReferences &&
        oldObject.metadata.?labels[?'kubevirt.io/created-by'] == object.metadata.?labels[?'kubevirt.io/created-by'] &&
        oldObject.metadata.?annotations[?'underlay-cni.github.io/migration-source-ready'] == object.metadata.?annotations[?'underlay-cni.github.io/migration-source-ready']
      reason: Forbidden
      message: remove the annotation underlay-cni.github.io/migration-source-ready; only the agent of the pod's node writes it
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-launchers
spec:
  policyName: underlay-launchers
  validationActions: [Deny]
