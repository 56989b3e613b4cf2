# The Helm chart with its defaults, by `make manifest`. The definitions of the resources are in crds.
apiVersion: v1
kind: Namespace
metadata:
  name: underlay
  labels: {pod-security.kubernetes.io/enforce: privileged}
---
# Source: underlay/templates/rbac.yaml
# The agents of the nodes. What a token of a node may change is limited further by policy.yaml. The ServiceAccount and its Role outlive
# `helm uninstall`: an agent that ends looks whether its DaemonSet was deleted.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: underlayd
  namespace: underlay
  annotations: {helm.sh/resource-policy: keep}
---
# Source: underlay/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: underlay-controller
  namespace: underlay
---
# Source: underlay/templates/rbac.yaml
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
# Source: underlay/templates/rbac.yaml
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
# Source: underlay/templates/rbac.yaml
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
# Source: underlay/templates/rbac.yaml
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
---
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: underlayd
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: underlayd}
subjects:
  - {kind: ServiceAccount, name: underlayd, namespace: underlay}
---
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: underlay-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: underlay-controller}
subjects:
  - {kind: ServiceAccount, name: underlay-controller, namespace: underlay}
---
# Source: underlay/templates/rbac.yaml
# Each agent holds a Lease, and watches it for challenges.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: underlayd
  namespace: underlay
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
# Source: underlay/templates/rbac.yaml
# The controller that leads renews a Lease. Controllers challenge those of nodes that were removed or are out of service, and delete
# them if no agent answers.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: underlay-controller
  namespace: underlay
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update, delete]
---
# Source: underlay/templates/rbac.yaml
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
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: underlayd
  namespace: underlay
  annotations: {helm.sh/resource-policy: keep}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: underlayd}
subjects:
  - {kind: ServiceAccount, name: underlayd, namespace: underlay}
---
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: underlay-controller-kubelets
  namespace: kube-node-lease
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: underlay-controller-kubelets}
subjects:
  - {kind: ServiceAccount, name: underlay-controller, namespace: underlay}
---
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: underlay-controller
  namespace: underlay
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: underlay-controller}
subjects:
  - {kind: ServiceAccount, name: underlay-controller, namespace: underlay}
---
# Source: underlay/templates/agent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: underlayd
  namespace: underlay
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: underlayd}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {app.kubernetes.io/name: underlayd}
      annotations: {underlay-cni.github.io/underlayd.json: "{\"cniConfDir\":\"/etc/cni/net.d\",\"datastore\":{\"kubernetes\":{\"namespace\":\"underlay\"}},\"primaryNetwork\":\"\"}"}
    spec:
      serviceAccountName: underlayd
      # The agent needs no pod network, so it starts on a node that has none yet.
      hostNetwork: true
      hostPID: true
      priorityClassName: system-node-critical
      tolerations: [{operator: Exists}]
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: # these nodes cannot run it
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      containers:
        - name: underlayd
          image: ghcr.io/underlay-cni/underlay:0.1.0
          imagePullPolicy: IfNotPresent
          args: [--install, /opt/cni/bin, --log-level, info]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext: {privileged: true}
          readinessProbe:
            exec: {command: [/underlayd, ready]}
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 20m
              memory: 100Mi
          volumeMounts:
            - {name: config, mountPath: /etc/underlay}
            - {name: secret-0, mountPath: /etc/underlay/secrets/bgp}
            - {name: run, mountPath: /run}
            - {name: state, mountPath: /var/lib/underlay}
            - {name: log, mountPath: /var/log/underlay}
            - {name: cni-bin, mountPath: /opt/cni/bin}
            - {name: cni-conf, mountPath: /etc/cni/net.d}
      volumes:
        - name: config
          downwardAPI: {items: [{path: underlayd.json, fieldRef: {fieldPath: "metadata.annotations['underlay-cni.github.io/underlayd.json']"}}]}
        # The passwords that BGPConfigurations name. The kubelet keeps them up to date, so the agents may read no Secret of the API.
        - {name: secret-0, secret: {secretName: "bgp", optional: true}}
        # The ledger and the sockets. The agent finds network namespaces and eBPF programs through /proc/1/root: mounts are propagated only from
        # shared ones, which hosts without systemd do not have.
        - {name: run, hostPath: {path: /run}}
        - {name: state, hostPath: {path: /var/lib/underlay, type: DirectoryOrCreate}}
        - {name: log, hostPath: {path: /var/log/underlay, type: DirectoryOrCreate}}
        - {name: cni-bin, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}
        - {name: cni-conf, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}
---
# Source: underlay/templates/controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: underlay-controller
  namespace: underlay
spec:
  # All serve agents, and one leads. Another one takes over within 20 seconds.
  replicas: 2
  # A new pod may need the node of an old one: the others have a replica already.
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: underlay-controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: underlay-controller}
    spec:
      serviceAccountName: underlay-controller
      # It needs no pod network.
      hostNetwork: true
      priorityClassName: system-cluster-critical
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoSchedule}
        - {key: node.kubernetes.io/network-unavailable, operator: Exists, effect: NoSchedule}
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
        - {key: CriticalAddonsOnly, operator: Exists}
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/name: underlay-controller}}}
      topologySpreadConstraints:
        - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app.kubernetes.io/name: underlay-controller}}}
      containers:
        - name: controller
          image: ghcr.io/underlay-cni/underlay:0.1.0
          imagePullPolicy: IfNotPresent
          command: [/underlay-controller]
          args:
            - --namespace=underlay
            - --log-level=info
            - --probe-socket=/run/underlay/probes.sock
            - --address=$(ADDRESSES)
            - --port=9144
          env:
            - {name: ADDRESSES, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
          # The probes take no port of the node, and replicas share the one for agents. So a cluster with one node runs all.
          livenessProbe:
            exec: {command: [/underlay-controller, probe, healthz, --probe-socket=/run/underlay/probes.sock]}
            periodSeconds: 30
            timeoutSeconds: 10
          readinessProbe:
            exec: {command: [/underlay-controller, probe, readyz, --probe-socket=/run/underlay/probes.sock]}
            periodSeconds: 10
            timeoutSeconds: 5
          securityContext:
            runAsUser: 65534
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 50m
              memory: 256Mi
          volumeMounts:
            - {name: run, mountPath: /run/underlay}
      volumes:
        - {name: run, emptyDir: {}}
---
# Source: underlay/templates/flowschema.yaml
# The requests of agents have a queue of their own beside the components of Kubernetes. By default, they would wait behind
# those of all other pods.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: underlay
spec:
  matchingPrecedence: 1000
  priorityLevelConfiguration: {name: workload-high}
  distinguisherMethod: {type: ByUser}
  rules:
    - subjects:
        - {kind: ServiceAccount, serviceAccount: {name: underlayd, namespace: underlay}}
        - {kind: ServiceAccount, serviceAccount: {name: underlay-controller, namespace: underlay}}
      resourceRules:
        - {verbs: ["*"], apiGroups: ["*"], resources: ["*"], clusterScope: true, namespaces: ["*"]}
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-blocks
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {"apiGroups":["underlay-cni.github.io"],"apiVersions":["*"],"operations":["CREATE","UPDATE","DELETE"],"resources":["ipblocks"]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:underlay:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: "variables.node != '' && ((oldObject == null || oldObject.spec.?node.orValue('') in ['', variables.node] && oldObject.spec.?standby.orValue('') == '') && (object == null || object.spec.?node.orValue('') in ['', variables.node] && object.spec.?standby.orValue('') == '') || variables.sameMetadata && ['pool', 'poolUID', 'cidr', 'owner', 'namespace', 'reservedAt'].all(k, object.spec[?k] == oldObject.spec[?k]) && ['interface', 'instance'].all(k, object.spec.?reservation[?k] == oldObject.spec.?reservation[?k]) && (['node', 'ledger', 'inUse', 'mac', 'reservation'].all(k, object.spec[?k] == oldObject.spec[?k]) && (oldObject.spec.?standby.orValue('') == object.spec.?standby.orValue('') || oldObject.spec.?standby.orValue('') in ['', variables.node] && object.spec.?standby.orValue('') in ['', variables.node]) || oldObject.spec.?node.orValue('') == variables.node && oldObject.spec.?standby.orValue('') != '' && (object.spec.?node.orValue('') == oldObject.spec.?node.orValue('') && object.spec.?standby.orValue('') == oldObject.spec.?standby.orValue('') || object.spec.?node.orValue('') == oldObject.spec.?standby.orValue('') && object.spec.?standby.orValue('') == '') || oldObject.spec.?standby.orValue('') == variables.node && object.spec.?node.orValue('') == oldObject.spec.?standby.orValue('') && object.spec.?standby.orValue('') == oldObject.spec.?node.orValue('')))"
      reason: Forbidden
      message: an agent may change only the blocks of its own node, and has to keep the other node of a live migration
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-node-objects
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {"apiGroups":["underlay-cni.github.io"],"apiVersions":["*"],"operations":["CREATE","UPDATE","DELETE"],"resources":["nodeendpoints","nodestates","nodestates/status"]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:underlay:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: "object != null && object.metadata.name == variables.node && !has(object.metadata.finalizers) && has(object.metadata.ownerReferences) && object.metadata.ownerReferences.all(r, r.apiVersion == 'v1' && r.kind == 'Node' && r.name == variables.node)"
      reason: Forbidden
      message: an agent may write only the NodeEndpoint and the NodeState of its own node, with that Node as their owner
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-nodes
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {"apiGroups":[""],"apiVersions":["*"],"operations":["CREATE","UPDATE","DELETE"],"resources":["nodes","nodes/status"]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:underlay:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: "variables.sameMetadata && object.metadata.?annotations == oldObject.metadata.?annotations && object.metadata.name == variables.node && (object.spec == oldObject.spec || [object.spec, oldObject.spec].all(s, s.all(k, k == 'taints' || object.spec[?k] == oldObject.spec[?k])) && object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(t, t.key != 'underlay-cni.github.io/agent-not-ready'))"
      reason: Forbidden
      message: an agent may change only the status of its own Node, and remove its startup taint; if a mutating policy changes the metadata of Nodes, exclude the agents from it
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-leases
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {"apiGroups":["coordination.k8s.io"],"apiVersions":["*"],"operations":["CREATE","UPDATE","DELETE"],"resources":["leases"]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:underlay:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: "request.name == 'node.' + variables.node"
      reason: Forbidden
      message: an agent may change only the Lease of its own node
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-pods
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {"apiGroups":[""],"apiVersions":["*"],"operations":["CREATE","UPDATE","DELETE"],"resources":["pods/status"]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:underlay:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: "variables.sameMetadata && object.spec.nodeName == variables.node"
      reason: Forbidden
      message: an agent may change only the status and annotations of pods on its own node
---
# Source: underlay/templates/policy.yaml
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
# Source: underlay/templates/policy.yaml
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
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-blocks
spec:
  policyName: underlay-blocks
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-node-objects
spec:
  policyName: underlay-node-objects
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-nodes
spec:
  policyName: underlay-nodes
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-leases
spec:
  policyName: underlay-leases
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-pods
spec:
  policyName: underlay-pods
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-network-status
spec:
  policyName: underlay-network-status
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-launchers
spec:
  policyName: underlay-launchers
  validationActions: [Deny]
