{{- $version := "" }}
{{- range list "admissionregistration.k8s.io/v1beta1" "admissionregistration.k8s.io/v1" }}
{{- if $.Capabilities.APIVersions.Has (print . "/MutatingAdmissionPolicy") }}{{ $version = . }}{{ end }}
{{- end }}
{{- if $version }}
# A pod that names a network requests its extended resource, so that the scheduler chooses a node on which the network works.
# The policy runs once for each NetworkAttachmentDefinition that underlay has written into the namespace of the pod. It
# refuses no pod, and leaves alone those that name only other definitions.
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicy
metadata:
  name: underlay-scheduling
spec:
  failurePolicy: Ignore
  reinvocationPolicy: IfNeeded # a webhook may add the annotation
  paramKind: {apiVersion: k8s.cni.cncf.io/v1, kind: NetworkAttachmentDefinition}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
  matchConditions:
    - name: attached
      expression: >-
        object.metadata.?annotations[?'k8s.v1.cni.cncf.io/networks'].hasValue() && !object.spec.?hostNetwork.orValue(false) &&
        !('kubernetes.io/config.mirror' in object.metadata.annotations)
    - name: not-a-copy
      expression: >-
        params.metadata.?annotations[?'underlay-cni.github.io/resourceName'].orValue('') == 'underlay-cni.github.io/' + params.metadata.name
  variables:
    - name: resource
      expression: params.metadata.annotations['underlay-cni.github.io/resourceName']
    - name: networks
      expression: object.metadata.annotations['k8s.v1.cni.cncf.io/networks']
    # The annotation is a list of namespace/name@interface, in which only the name is required ...
    - name: inList
      expression: >-
        !variables.networks.contains('"') &&
        variables.networks.split(',').exists(n, n.trim().split('@')[0] in [string(params.metadata.name), request.namespace + '/' + params.metadata.name])
    # ... or JSON, for which CEL has no parser. elements has the text of each object, without that of the objects in it.
    - name: elements
      expression: >-
        variables.networks.findAll(r'[\[,]\s*\{([^{}]|\{[^{}]*\})*\}').map(e, e.findAll(r'^[^{]*\{[^{}]*|\}[^{}]*').join())
    - name: inJSON
      expression: >-
        variables.elements.exists(e, e.matches(r'"name"\s*:\s*"' + params.metadata.name.replace('.', '[.]') + '"') &&
        (!e.matches(r'"namespace"\s*:\s*"[^"]') || e.matches(r'"namespace"\s*:\s*"' + request.namespace + '"')))
    - name: requested
      expression: object.spec.containers.exists(c, c.?resources.?limits[?variables.resource].hasValue())
  # The request of a container is its limit by default.
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          variables.requested || !variables.inList && !variables.inJSON ? [] :
          (has(object.spec.containers[0].resources) ? [] : [JSONPatch{op: 'add', path: '/spec/containers/0/resources', value: {}}]) +
          (object.spec.containers[0].?resources.?limits.hasValue() ? [] : [JSONPatch{op: 'add', path: '/spec/containers/0/resources/limits', value: {}}]) +
          [JSONPatch{op: 'add', path: '/spec/containers/0/resources/limits/' + jsonpatch.escapeKey(variables.resource), value: '1'}]
---
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: underlay-scheduling
spec:
  policyName: underlay-scheduling
  paramRef:
    selector:
      matchExpressions: [{key: underlay-cni.github.io/network, operator: Exists}]
    parameterNotFoundAction: Allow
{{- end }}
