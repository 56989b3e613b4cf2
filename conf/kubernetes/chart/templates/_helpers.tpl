{{- define "underlay.image" }}{{ .Values.image | default (printf "ghcr.io/underlay-cni/underlay:%s" .Chart.AppVersion) }}{{ end }}
{{- /* underlayd.json, which is an annotation of the pods: during an upgrade, each version has its own. */}}
{{- define "underlay.config" }}
{{- $metrics := ternary (dict "metricsListen" "0.0.0.0:9142") dict .Values.podMonitor }}
{{- merge (deepCopy .Values.config) $metrics (dict "cniConfDir" .Values.cniConfDir "primaryNetwork" .Values.primaryNetwork "datastore" (dict "kubernetes" (dict "namespace" .Release.Namespace))) | toJson }}
{{- end }}
{{- /* Entries of env by which client-go finds the API server without the Service kubernetes. */}}
{{- define "underlay.apiServer" }}
{{- with .Values.k8sServiceHost }}
- {name: KUBERNETES_SERVICE_HOST, value: {{ quote . }}}
- {name: KUBERNETES_SERVICE_PORT, value: {{ quote $.Values.k8sServicePort }}}
{{- end }}
{{- end }}
{{- /* "true" if the chart installs a CustomResourceDefinition, which Multus brings, too, and none exists of another owner; else "". */}}
{{- define "underlay.ownsCRD" }}
{{- $existing := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" (first .) }}
{{- $of := dig "metadata" "annotations" dict ($existing | default dict) }}
{{- $release := (last .).Release }}
{{- if and (last .).Values.multusCRDs (or (not $existing) (and (eq (get $of "meta.helm.sh/release-name") $release.Name) (eq (get $of "meta.helm.sh/release-namespace") $release.Namespace))) }}true{{ end }}
{{- end }}
{{- /* Schemas of a MultiNetworkPolicy. */}}
{{- define "underlay.selector" }}{type: object, properties: {
  matchLabels: {type: object, additionalProperties: {type: string}},
  matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
    key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}}
{{- end }}
{{- define "underlay.peers" }}{type: array, items: {type: object, properties: {
  podSelector: {{ include "underlay.selector" . }}, namespaceSelector: {{ include "underlay.selector" . }},
  ipBlock: {type: object, required: [cidr], properties: {cidr: {type: string}, except: {type: array, items: {type: string}}}}}}}
{{- end }}
{{- define "underlay.ports" }}{type: array, items: {type: object, properties: {
  protocol: {type: string, enum: [TCP, UDP, SCTP, ICMP]}, port: {x-kubernetes-int-or-string: true}, endPort: {type: integer}}}}
{{- end }}
