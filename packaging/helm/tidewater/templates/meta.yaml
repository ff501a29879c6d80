{{- if not .Values.existingCluster.endpoints }}
{{- $this := list . "meta" }}
{{- $meta := .Values.cluster.meta }}
{{- $nodes := include "tidewater.metaNodes" . | fromJsonArray }}
# A later installation finds the meta nodes' directories through this record.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tidewater.metadata" (list . "meta-nodes") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  nodes: {{ include "tidewater.metaNodes" . | quote }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
data:
  {{- range $nodes }}
  {{ .name }}.toml: |
    id = {{ int .id }}
    listen = "{{ .address }}:{{ int $meta.port }}"
    {{- if .witness }}
    witness = true
    {{- end }}
    {{- $meta.config | nindent 4 }}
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
        {{- $checksum := list $nodes $meta.config | toJson | sha256sum }}
        {{- merge (dict "checksum/config" $checksum) .Values.cluster.podAnnotations | include "tidewater.daemonAnnotations" | nindent 8 }}
    spec:
      {{- include "tidewater.serverPod" . | nindent 6 }}
      {{- include "tidewater.metaAffinity" $nodes | nindent 6 }}
      containers:
        - name: meta
          command:
            - sh
            - /etc/tidewater/scripts/start.sh
            - meta
            - --config=/etc/tidewater/config/$(NODE_NAME).toml
            - --data-dir=/var/lib/tidewater
            - --metrics-listen={{ .Values.cluster.metricsAddress }}:{{ int $meta.metricsPort }}
          ports:
            - {name: grpc, containerPort: {{ int $meta.port }}}
            - {name: metrics, containerPort: {{ int $meta.metricsPort }}}
          {{- include "tidewater.serverContainer" $this | nindent 10 }}
          volumeMounts:
            {{- include "tidewater.serverMounts" . | nindent 12 }}
            - {name: backups, mountPath: /backups}
      volumes:
        {{- include "tidewater.serverVolumes" $this | nindent 8 }}
        - name: backups
          {{- include "tidewater.backupDirectory" . | nindent 10 }}
{{- end }}
