{{/*
The meta nodes as a JSON list of names, ids and addresses: those in the values, or else those of an earlier
installation, or else the first eligible nodes. The result is kept in the context, so that all templates agree.
*/}}
{{- define "tidewater.metaNodes" -}}
{{- if not (hasKey .Values "resolvedMetaNodes") }}
  {{- $entries := .Values.cluster.meta.nodes }}
  {{- if not $entries }}
    {{- $earlier := lookup "v1" "ConfigMap" .Release.Namespace "tidewater-meta-nodes" }}
    {{- $entries = dig "data" "nodes" "" $earlier | default (include "tidewater.firstNodes" .) | fromJsonArray }}
  {{- end }}
  {{- $nodes := list }}
  {{- $seen := dict }}
  {{- range $index, $entry := $entries }}
    {{- $id := $entry.id | default (add1 $index) | int }}
    {{- $address := $entry.address }}
    {{- if not $address }}
      {{- range lookup "v1" "Node" "" $entry.name | dig "status" "addresses" list }}
        {{- if and (not $address) (eq .type "InternalIP") (not (contains ":" .address)) }}
          {{- $address = .address }}
        {{- end }}
      {{- end }}
    {{- end }}
    {{- if not $address }}
      {{- fail (printf "cannot find an IPv4 address of the node %q; check its name, or give its address in cluster.meta.nodes" $entry.name) }}
    {{- end }}
    {{- range list (printf "name %s" $entry.name) (printf "id %d" $id) (printf "address %s" $address) }}
      {{- if hasKey $seen . }}
        {{- fail (printf "cluster.meta.nodes has the %s twice" .) }}
      {{- end }}
      {{- $_ := set $seen . true }}
    {{- end }}
    {{- $node := dict "name" $entry.name "id" $id "address" $address }}
    {{- if $entry.witness }}
      {{- $_ := set $node "witness" true }}
    {{- end }}
    {{- $nodes = append $nodes $node }}
  {{- end }}
  {{- $_ := set .Values "resolvedMetaNodes" (toJson $nodes) }}
{{- end }}
{{- .Values.resolvedMetaNodes }}
{{- end }}

{{/*
Three nodes that match the servers' selector and tolerations, or one if there are fewer. The choice is permanent, so a
node with a passing taint, such as a cordon, also counts, after the others.
*/}}
{{- define "tidewater.firstNodes" -}}
{{- $selector := merge (dict "kubernetes.io/os" "linux") .Values.cluster.nodeSelector }}
{{- $eligible := list }}
{{- $reserve := list }}
{{- range $node := lookup "v1" "Node" "" "" | dig "items" list }}
  {{- $fits := true }}
  {{- $impaired := false }}
  {{- range $key, $value := $selector }}
    {{- $fits = and $fits (eq (get $node.metadata.labels $key) $value) }}
  {{- end }}
  {{- range $taint := dig "spec" "taints" list $node }}
    {{- $tolerated := eq $taint.effect "PreferNoSchedule" }}
    {{- range $.Values.cluster.tolerations }}
      {{- $tolerated = or $tolerated (not .key) (eq .key $taint.key) }}
    {{- end }}
    {{- $passing := regexMatch `^(node\.([a-z]+\.)?kubernetes\.io|node\.cilium\.io|csi\.tidewater\.dev)/` $taint.key }}
    {{- $impaired = or $impaired $passing }}
    {{- $fits = and $fits (or $tolerated $passing) }}
  {{- end }}
  {{- if and $fits $impaired }}
    {{- $reserve = append $reserve (dict "name" $node.metadata.name) }}
  {{- else if $fits }}
    {{- $eligible = append $eligible (dict "name" $node.metadata.name) }}
  {{- end }}
{{- end }}
{{- $eligible = concat $eligible $reserve }}
{{- if not $eligible }}
  {{- fail "cannot choose the meta nodes: no node matches cluster.nodeSelector and cluster.tolerations, or Helm cannot query the cluster; list them in cluster.meta.nodes, with their addresses" }}
{{- end }}
{{- slice $eligible 0 (ternary 3 1 (ge (len $eligible) 3)) | toJson }}
{{- end }}

{{/* Takes a list of meta nodes. */}}
{{- define "tidewater.metaAffinity" -}}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        {{- range . }}
        - matchFields:
            - {key: metadata.name, operator: In, values: [{{ quote .name }}]}
        {{- end }}
{{- end }}

{{/* Keeps a pod off the witnesses. Empty if there are none. */}}
{{- define "tidewater.witnessAntiAffinity" -}}
{{- $fields := list }}
{{- range include "tidewater.metaNodes" . | fromJsonArray }}
  {{- if .witness }}
    {{- $fields = append $fields (dict "key" "metadata.name" "operator" "NotIn" "values" (list .name)) }}
  {{- end }}
{{- end }}
{{- with $fields -}}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchFields: {{ toJson . }}
{{- end }}
{{- end }}
