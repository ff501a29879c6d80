{{/* The parts that the DaemonSets of meta nodes and chunkservers share. */}}

{{/* Takes the root context and the component's name. */}}
{{- define "tidewater.serverRollout" -}}
selector:
  matchLabels:
    {{- include "tidewater.selector" (index . 1) | nindent 4 }}
minReadySeconds: {{ (index . 0).Values.cluster.minReadySeconds | int }}
# The job tidewater-rollout replaces the pods.
updateStrategy:
  type: OnDelete
{{- end }}

{{- define "tidewater.serverPod" -}}
{{ include "tidewater.pod" . }}
{{ include "tidewater.placement" .Values.cluster }}
# Raft and the replica sets store addresses, and a node's address is the only one that outlives a pod.
hostNetwork: true
automountServiceAccountToken: false
priorityClassName: {{ quote .Values.cluster.priorityClassName }}
terminationGracePeriodSeconds: 120
{{- end }}

{{/* Takes the root context and the component's name. */}}
{{- define "tidewater.serverContainer" -}}
{{- $root := index . 0 }}
{{- $values := get $root.Values.cluster (index . 1) }}
{{- $address := $root.Values.cluster.metricsAddress | replace "0.0.0.0" "127.0.0.1" -}}
{{ include "tidewater.image" $root }}
env:
  {{- include "tidewater.environment" $root | nindent 2 }}
  {{- include "tidewater.fieldVariable" (list "NODE_NAME" "spec.nodeName") | nindent 2 }}
  {{- include "tidewater.fieldVariable" (list "NODE_ADDRESS" "status.hostIP") | nindent 2 }}
  - {name: META_PORT, value: {{ $root.Values.cluster.meta.port | int | quote }}}
  {{- if eq $root.Values.cluster.metricsAddress "127.0.0.1" }}
  # The metrics name volumes, so the node's other users may not read them. The kubelet runs as root.
  - {name: TIDEWATER_METRICS_GROUP, value: "0"}
  {{- end }}
# The user is root, who owns the directories that the kubelet creates, but it has no capabilities.
securityContext:
  {{- include "tidewater.unprivileged" $root | nindent 2 }}
resources:
  {{- toYaml $values.resources | nindent 2 }}
startupProbe:
  exec:
    command: [sh, /etc/tidewater/scripts/rejoined.sh, {{ index . 1 }}]
  periodSeconds: 2
  timeoutSeconds: 15
  # A restart does not help a server that is held, or waiting for the others.
  failureThreshold: 1000000
livenessProbe:
  httpGet: {host: {{ $address | quote }}, port: {{ $values.metricsPort | int }}, path: /metrics}
  periodSeconds: 30
  timeoutSeconds: 10
  failureThreshold: 4
{{- end }}

{{- define "tidewater.serverMounts" -}}
{{ include "tidewater.tlsMount" . }}
- {name: config, mountPath: /etc/tidewater/config, readOnly: true}
- {name: scripts, mountPath: /etc/tidewater/scripts, readOnly: true}
- {name: recovery, mountPath: /etc/tidewater/recovery, readOnly: true}
- {name: work, mountPath: /tmp}
- {name: data, mountPath: /var/lib/tidewater}
{{- end }}

{{/* Takes the root context and the component's name. */}}
{{- define "tidewater.serverVolumes" -}}
{{ include "tidewater.tlsVolume" (list (index . 0) "server") }}
- name: config
  configMap: {name: tidewater-{{ index . 1 }}}
- name: scripts
  configMap: {name: tidewater-scripts}
- name: recovery
  configMap: {name: tidewater-recovery, optional: true}
- name: work
  emptyDir: {medium: Memory}
- name: data
  hostPath:
    path: {{ printf "%s/%s" (index . 0).Values.cluster.dataDir (index . 1) | clean | quote }}
    type: DirectoryOrCreate
{{- end }}
