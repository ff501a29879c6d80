{{- if not .Values.existingCluster.endpoints }}
{{- $this := list . "chunkserver" }}
{{- $server := .Values.cluster.chunkserver }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
data:
  chunkserver.toml: |
    memory = {{ quote $server.memory }}
    {{- $server.config | nindent 4 }}
    {{- range $server.devices }}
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
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
spec:
  {{- include "tidewater.serverRollout" $this | nindent 2 }}
  template:
    metadata:
      labels:
        {{- include "tidewater.labels" $this | nindent 8 }}
      annotations:
        checksum/config: {{ list $server.memory $server.config $server.devices | toJson | sha256sum }}
    spec:
      {{- include "tidewater.serverPod" . | nindent 6 }}
      containers:
        - name: chunkserver
          command:
            - tidewater
            - chunkserver
            - run
            - --config=/etc/tidewater/config/chunkserver.toml
            - --data-dir=/var/lib/tidewater
            - --meta=$(TIDEWATER_ENDPOINT)
            - --host=$(NODE_NAME)
            - --listen=$(NODE_ADDRESS):{{ int $server.port }}
            - --shard-listen=$(NODE_ADDRESS):{{ add1 $server.port }}
            - --shards={{ $server.shards }}
            - --metrics-listen={{ .Values.cluster.metricsAddress }}:{{ int $server.metricsPort }}
          ports:
            - {name: metrics, containerPort: {{ int $server.metricsPort }}}
          {{- include "tidewater.serverContainer" $this | nindent 10 }}
          volumeMounts:
            {{- include "tidewater.serverMounts" . | nindent 12 }}
            {{- range $server.devices }}
            {{- if .path }}
            - {name: device-{{ .name }}, mountPath: /devices/{{ .name }}}
            {{- end }}
            {{- end }}
      volumes:
        {{- include "tidewater.serverVolumes" $this | nindent 8 }}
        {{- range $server.devices }}
        {{- if .path }}
        # The directory must exist, so that a disk that is not mounted stops the pod.
        - name: device-{{ .name }}
          hostPath: {path: {{ quote .path }}, type: Directory}
        {{- end }}
        {{- end }}
{{- end }}
