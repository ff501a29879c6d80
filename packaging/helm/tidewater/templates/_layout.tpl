{{/* The variables and the rights that files/layout.sh needs. */}}

{{- define "tidewater.layoutEnvironment" -}}
{{- $layout := "null" }}
{{- if not .Values.existingCluster.endpoints }}
  {{- $cluster := .Values.cluster }}
  {{- $devices := dict "" $cluster.chunkserver.devices }}
  {{- range $node, $settings := $cluster.chunkserver.nodes }}
    {{- if hasKey $settings "devices" }}
      {{- $_ := set $devices $node $settings.devices }}
    {{- end }}
  {{- end }}
  {{- $layout = dict "dataDir" (clean $cluster.dataDir) "devices" $devices "meta.port" $cluster.meta.port
    "metaNodes" (include "tidewater.metaNodes" . | fromJsonArray) "volumePrefix" .Values.volumePrefix
    "nodeSelector" $cluster.nodeSelector "tolerations" $cluster.tolerations | toJson }}
{{- end -}}
{{ include "tidewater.fieldVariable" (list "POD_NAMESPACE" "metadata.namespace") }}
- {name: LAYOUT, value: {{ quote $layout }}}
- {name: CONFIRM_CHANGE, value: {{ quote .Values.cluster.confirmChange }}}
{{- end }}

{{- define "tidewater.layoutRules" -}}
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [tidewater-cluster, tidewater-chunkserver, tidewater-meta-nodes]
  verbs: [get]
- apiGroups: [batch]
  resources: [cronjobs]
  resourceNames: [tidewater-certificates]
  verbs: [get]
- apiGroups: [apps]
  resources: [daemonsets]
  resourceNames: [tidewater-meta, tidewater-chunkserver, tidewater-node]
  verbs: [get]
- apiGroups: [""]
  resources: [pods]
  verbs: [list]
{{- end }}
