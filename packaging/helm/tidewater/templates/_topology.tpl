{{/* The region and zone labels of the nodes that match the servers' selector, as JSON by node name. */}}
{{- define "tidewater.nodeTopologies" -}}
{{- $found := dict }}
{{- range $node := lookup "v1" "Node" "" "" | dig "items" list }}
  {{- $labels := dig "metadata" "labels" dict $node }}
  {{- $fits := true }}
  {{- range $key, $value := $.Values.cluster.nodeSelector }}
    {{- $fits = and $fits (eq (get $labels $key) $value) }}
  {{- end }}
  {{- $topology := dict }}
  {{- range $domain := list "region" "zone" }}
    {{- with get $labels (print "topology.kubernetes.io/" $domain) }}
      {{- $_ := set $topology $domain . }}
    {{- end }}
  {{- end }}
  {{- if and $fits $topology }}
    {{- $_ := set $found $node.metadata.name $topology }}
  {{- end }}
{{- end }}
{{- if not $found }}
  {{- fail "cluster.chunkserver.topologyFromNodes is set, but no storage node has a region or zone label, or Helm cannot query the cluster; label the nodes, or give their zones in cluster.chunkserver.nodes instead" }}
{{- end }}
{{- toJson $found }}
{{- end }}
