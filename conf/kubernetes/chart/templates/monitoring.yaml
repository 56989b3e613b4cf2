{{- range ternary (list "underlayd" "underlay-controller") list .Values.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- toYaml $.Values.monitoringLabels | nindent 4 }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ . }}}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
---
{{- end }}
{{- if .Values.prometheusRule }}
{{- /* The instructions are for hosts. Agents have no rights to change pools and nodes. */}}
{{- $pod := printf "--namespace %s {{ $labels.pod }}" .Release.Namespace }}
{{- $rules := print (.Files.Get "files/alerts.yaml") (.Files.Get "files/controller-alerts.yaml") | replace "underlayctl apply" "kubectl edit ippools.underlay-cni.github.io" | replace "underlayctl node delete" "kubectl delete node" }}
{{- $rules = $rules | replace "journalctl --unit underlayd" (printf "kubectl logs %s" $pod) | replace "`underlayctl " (printf "`kubectl exec %s -- /underlayctl " $pod) }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: underlay
  namespace: {{ .Release.Namespace }}
  labels: {{- toYaml .Values.monitoringLabels | nindent 4 }}
spec: {{- fromYaml $rules | toYaml | nindent 2 }}
---
{{- end }}
{{- if .Values.grafanaDashboard }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: underlay-dashboard
  namespace: {{ .Release.Namespace }}
  labels: {grafana_dashboard: "1"}
data:
  underlay.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
