{{- if not .Values.existingCluster.endpoints }}
{{- $this := list . "chunkserver" }}
{{- $server := deepCopy .Values.cluster.chunkserver }}
{{- if $server.topologyFromNodes }}
  {{- $_ := include "tidewater.nodeTopologies" . | fromJson | merge $server.nodes }}
{{- end }}
{{- /* The settings by the name of their files, and the host directories of all nodes' devices. */}}
{{- $files := dict "chunkserver" $server }}
{{- range $node, $own := $server.nodes }}
  {{- $settings := omit $server "nodes" }}
  {{- range $key, $value := $own }}
    {{- $_ := set $settings $key $value }}
  {{- end }}
  {{- $_ := set $files (print "chunkserver." $node) $settings }}
{{- end }}
{{- $paths := dict }}
{{- $users := dict }}
{{- range $files }}
  {{- range .devices }}
    {{- if .path }}
      {{- if ne .path (get $paths .name | default .path) }}
        {{- fail (printf "the device %s has the paths %s and %s; give each path its own name" .name (get $paths .name) .path) }}
      {{- end }}
      {{- $_ := set $paths .name .path }}
      {{- $_ := set $users .name (get $users .name | add1) }}
    {{- end }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
data:
  {{- range $name, $settings := $files }}
  {{ $name }}.options: |
    {{- range $option, $value := pick $settings "shards" "region" "zone" "rack" }}
    --{{ $option }}={{ $value }}
    {{- end }}
  {{ $name }}.toml: |
    memory = {{ quote .memory }}
    {{- .config | nindent 4 }}
    {{- range .devices }}
    [[device]]
    name = {{ quote .name }}
    tier = {{ .tier | default "nvme" | quote }}
    {{- if .path }}
    path = "/devices/{{ .name }}"
    {{- end }}
    {{- with .capacity }}
    capacity = {{ quote . }}
    {{- end }}
    {{- end }}
  {{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
  annotations:
    csi.tidewater.dev/revision: {{ include "tidewater.revision" . | quote }}
spec:
  {{- include "tidewater.serverRollout" $this | nindent 2 }}
  template:
    metadata:
      labels:
        {{- include "tidewater.labels" $this | nindent 8 }}
      annotations:
        {{- $checksum := pick $server "memory" "shards" "config" "devices" "nodes" | toJson | sha256sum }}
        {{- merge (dict "checksum/config" $checksum) .Values.cluster.podAnnotations | include "tidewater.daemonAnnotations" | nindent 8 }}
    spec:
      {{- include "tidewater.serverPod" . | nindent 6 }}
      {{- with include "tidewater.witnessAntiAffinity" . }}
      {{- . | nindent 6 }}
      {{- end }}
      containers:
        - name: chunkserver
          command:
            - sh
            - /etc/tidewater/scripts/start.sh
            - chunkserver
            - --data-dir=/var/lib/tidewater
            - --meta=$(TIDEWATER_ENDPOINT)
            - --host=$(NODE_NAME)
            - --listen=$(NODE_ADDRESS):{{ int $server.port }}
            - --shard-listen=$(NODE_ADDRESS):{{ add1 $server.port }}
            - --metrics-listen={{ .Values.cluster.metricsAddress }}:{{ int $server.metricsPort }}
          ports:
            - {name: metrics, containerPort: {{ int $server.metricsPort }}}
          {{- include "tidewater.serverContainer" $this | nindent 10 }}
          volumeMounts:
            {{- include "tidewater.serverMounts" . | nindent 12 }}
            {{- range $name, $_ := $paths }}
            - {name: device-{{ $name }}, mountPath: /devices/{{ $name }}}
            {{- end }}
      volumes:
        {{- include "tidewater.serverVolumes" $this | nindent 8 }}
        {{- range $name, $path := $paths }}
        # All pods have the same volumes, so only a directory that every node uses can be required to exist.
        - name: device-{{ $name }}
          hostPath:
            path: {{ quote $path }}
            type: {{ eq (get $users $name) (len $files) | ternary "Directory" "DirectoryOrCreate" }}
        {{- end }}
{{- end }}
