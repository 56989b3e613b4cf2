apiVersion: apps/v1
kind: Deployment
metadata:
  name: underlay-controller
  namespace: {{ .Release.Namespace }}
spec:
  # All serve agents, and one leads. Another one takes over within 20 seconds.
  replicas: {{ .Values.controllerReplicas }}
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
        {{- with .Values.tolerations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/name: underlay-controller}}}
      topologySpreadConstraints:
        - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app.kubernetes.io/name: underlay-controller}}}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: controller
          image: {{ include "underlay.image" . }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [/underlay-controller]
          args:
            - --namespace={{ .Release.Namespace }}
            - --log-level={{ .Values.logLevel }}
            - --probe-socket=/run/underlay/probes.sock
            - --address=$(ADDRESSES)
            - --port={{ .Values.controllerPort }}
          {{- if .Values.podMonitor }}
            - --metrics-listen=:9143
          ports: [{name: metrics, containerPort: 9143}]
          {{- end }}
          env:
            - {name: ADDRESSES, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
            {{- with include "underlay.apiServer" . }}
            {{- trim . | nindent 12 }}
            {{- end }}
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
          resources: {{- toYaml .Values.controllerResources | nindent 12 }}
          volumeMounts:
            - {name: run, mountPath: /run/underlay}
      volumes:
        - {name: run, emptyDir: {}}
