{{/* The driver's name is fixed, so a Kubernetes cluster has one release, and the objects have fixed names too. */}}
{{- define "tidewater.driver" -}}csi.tidewater.dev{{- end }}

{{/* Takes the component's name. */}}
{{- define "tidewater.selector" -}}
app.kubernetes.io/name: tidewater
app.kubernetes.io/component: {{ . }}
{{- end }}

{{/* Takes the root context and the component's name. */}}
{{- define "tidewater.labels" -}}
{{- $root := index . 0 -}}
{{ include "tidewater.selector" (index . 1) }}
app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{/* The metadata of a component's main objects. Takes the root context and the component's name. */}}
{{- define "tidewater.metadata" -}}
name: tidewater-{{ index . 1 }}
namespace: {{ (index . 0).Release.Namespace | quote }}
labels:
  {{- include "tidewater.labels" . | nindent 2 }}
{{- end }}

{{- define "tidewater.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion | toString) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* Fields that all pods have. */}}
{{- define "tidewater.pod" -}}
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes values with a nodeSelector and tolerations. */}}
{{- define "tidewater.placement" -}}
nodeSelector:
  {{- merge (dict "kubernetes.io/os" "linux") .nodeSelector | toYaml | nindent 2 }}
tolerations:
  {{- append .tolerations (dict "key" "csi.tidewater.dev/lost" "operator" "Exists") | toYaml | nindent 2 }}
{{- end }}

{{/*
Takes the other annotations of a DaemonSet's pod. The cluster autoscaler would evict such pods together with the node's
workloads, even while the drain guard refuses.
*/}}
{{- define "tidewater.daemonAnnotations" -}}
{{- merge dict . (dict "cluster-autoscaler.kubernetes.io/enable-ds-eviction" "false") | toYaml }}
{{- end }}

{{- define "tidewater.unprivileged" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{- define "tidewater.nonRootPod" -}}
runAsNonRoot: true
runAsUser: 65534
runAsGroup: 65534
fsGroup: 65534
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{/* Takes a variable's name and the pod's field. */}}
{{- define "tidewater.fieldVariable" -}}
- name: {{ index . 0 }}
  valueFrom:
    fieldRef:
      fieldPath: {{ index . 1 }}
{{- end }}

{{/* Not empty if connections use TLS. */}}
{{- define "tidewater.tls" -}}
{{- if or (not .Values.existingCluster.endpoints) .Values.existingCluster.tls }}true{{ end }}
{{- end }}

{{/* The variables with which `tidewater` and `tidewater-csi` reach the cluster. */}}
{{- define "tidewater.environment" -}}
- name: TIDEWATER_ENDPOINT
  value: {{ include "tidewater.endpoints" . | quote }}
- name: TIDEWATER_LOG
  value: {{ .Values.logLevel | quote }}
{{- if include "tidewater.tls" . }}
- name: TIDEWATER_TLS_DIR
  value: /etc/tidewater/tls
{{- end }}
{{- end }}

{{- define "tidewater.tlsMount" -}}
{{- if include "tidewater.tls" . -}}
- {name: tls, mountPath: /etc/tidewater/tls, readOnly: true}
{{- end }}
{{- end }}

{{/* Takes the root context and the certificate's holder: server, controller or node. */}}
{{- define "tidewater.tlsVolume" -}}
{{- $root := index . 0 }}
{{- $holder := index . 1 }}
{{- $secret := printf "tidewater-%s-tls" $holder }}
{{- if include "tidewater.tls" $root }}
{{- if $root.Values.existingCluster.endpoints }}
{{- $key := printf "%sSecret" $holder }}
{{- $missing := printf "set existingCluster.%s to a Secret with a TLS directory's files, or existingCluster.tls to false" $key }}
{{- $secret = required $missing (get $root.Values.existingCluster $key) }}
{{- end -}}
- name: tls
  secret:
    secretName: {{ $secret | quote }}
    defaultMode: 0440
{{- end }}
{{- end }}

{{- define "tidewater.endpoints" -}}
{{- $endpoints := .Values.existingCluster.endpoints }}
{{- if not $endpoints }}
{{- range include "tidewater.metaNodes" . | fromJsonArray }}
{{- $endpoints = append $endpoints (printf "%s:%d" .address (int $.Values.cluster.meta.port)) }}
{{- end }}
{{- end }}
{{- join "," $endpoints }}
{{- end }}
