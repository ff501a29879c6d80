{{/* The parts that the pods of the node plugin and the keeper share. */}}

{{- define "tidewater.nodePod" -}}
{{ include "tidewater.pod" . }}
{{ include "tidewater.placement" .Values.node }}
# The kernel's NBD driver can be configured only from the host's network namespace.
hostNetwork: true
dnsPolicy: Default
priorityClassName: {{ quote .Values.node.priorityClassName }}
terminationGracePeriodSeconds: 60
{{- end }}

{{- define "tidewater.nodeMounts" -}}
- {name: run, mountPath: /run}
- {name: state, mountPath: /run/tidewater-csi}
- {name: dev, mountPath: /dev}
{{ include "tidewater.tlsMount" . }}
{{- end }}

{{- define "tidewater.nodeVolumes" -}}
- name: run
  emptyDir: {medium: Memory}
- name: state
  hostPath: {path: /run/tidewater-csi, type: DirectoryOrCreate}
- name: dev
  hostPath: {path: /dev, type: Directory}
{{ include "tidewater.tlsVolume" (list . "node") }}
{{- end }}

{{/*
The host's directories that may hold a device, by their paths in the chunkserver's pod, as JSON. A change restarts the
plugin, so there are none if a restart may end the mounts.
*/}}
{{- define "tidewater.deviceLinks" -}}
{{- $links := dict }}
{{- if not (or .Values.existingCluster.endpoints .Values.node.allowMountLoss) }}
  {{- $server := .Values.cluster.chunkserver }}
  {{- $_ := set $links "/var/lib/tidewater" (printf "%s/chunkserver" .Values.cluster.dataDir | clean) }}
  {{- range append (values $server.nodes) $server }}
    {{- range .devices }}
      {{- if .path }}
        {{- $_ := set $links (print "/devices/" .name) .path }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- toJson $links }}
{{- end }}
