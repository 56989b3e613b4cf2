apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: underlayd
  namespace: {{ .Release.Namespace }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: underlayd}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {app.kubernetes.io/name: underlayd}
      annotations: {underlay-cni.github.io/underlayd.json: {{ include "underlay.config" . | quote }}}
    spec:
      serviceAccountName: underlayd
      # The agent needs no pod network, so it starts on a node that has none yet.
      hostNetwork: true
      hostPID: true
      priorityClassName: system-node-critical
      tolerations: [{operator: Exists}]
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: # these nodes cannot run it
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: underlayd
          image: {{ include "underlay.image" . }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          args: [--install, {{ .Values.cniBinDir }}, --log-level, {{ .Values.logLevel }}]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- with include "underlay.apiServer" . }}{{ trim . | nindent 12 }}{{ end }}
          securityContext: {privileged: true}
          {{- with get (include "underlay.config" . | fromJson) "metricsListen" }}
          ports: [{name: metrics, containerPort: {{ regexFind "[0-9]+$" . }}}]
          {{- end }}
          readinessProbe:
            exec: {command: [/underlayd, ready]}
            periodSeconds: 10
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/underlay}
            {{- range $i, $name := .Values.bgpSecrets }}
            - {name: secret-{{ $i }}, mountPath: /etc/underlay/secrets/{{ $name }}}
            {{- end }}
            - {name: run, mountPath: /run}
            - {name: state, mountPath: /var/lib/underlay}
            - {name: log, mountPath: /var/log/underlay}
            - {name: cni-bin, mountPath: {{ .Values.cniBinDir }}}
            - {name: cni-conf, mountPath: {{ .Values.cniConfDir }}}
      volumes:
        - name: config
          downwardAPI: {items: [{path: underlayd.json, fieldRef: {fieldPath: "metadata.annotations['underlay-cni.github.io/underlayd.json']"}}]}
        # The passwords that BGPConfigurations name. The kubelet keeps them up to date, so the agents may read no Secret of the API.
        {{- range $i, $name := .Values.bgpSecrets }}
        - {name: secret-{{ $i }}, secret: {secretName: {{ quote $name }}, optional: true}}
        {{- end }}
        # The ledger and the sockets. The agent finds network namespaces and eBPF programs through /proc/1/root: mounts are propagated only from
        # shared ones, which hosts without systemd do not have.
        - {name: run, hostPath: {path: /run}}
        - {name: state, hostPath: {path: /var/lib/underlay, type: DirectoryOrCreate}}
        - {name: log, hostPath: {path: /var/log/underlay, type: DirectoryOrCreate}}
        - {name: cni-bin, hostPath: {path: {{ .Values.cniBinDir }}, type: DirectoryOrCreate}}
        - {name: cni-conf, hostPath: {path: {{ .Values.cniConfDir }}, type: DirectoryOrCreate}}
