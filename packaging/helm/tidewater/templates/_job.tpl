{{/*
A Job cannot be changed, so each revision of the release has its own. The values are part of its name because tools that
only render the chart count no revisions.
*/}}
{{- define "tidewater.revision" -}}
{{- list .Release.Revision .Chart .Values (include "tidewater.endpoints" .) | toJson | sha256sum | trunc 8 }}
{{- end }}

{{/* Takes the root context and the component's name. */}}
{{- define "tidewater.jobMetadata" -}}
{{- $root := index . 0 -}}
name: tidewater-{{ index . 1 }}-{{ include "tidewater.revision" $root }}
namespace: {{ quote $root.Release.Namespace }}
labels:
  {{- include "tidewater.labels" . | nindent 2 }}
{{- end }}

{{/* Takes the root context and the component's name. */}}
{{- define "tidewater.jobPodMetadata" -}}
labels:
  {{- include "tidewater.labels" . | nindent 2 }}
annotations:
  {{- toYaml (index . 0).Values.jobs.podAnnotations | nindent 2 }}
{{- end }}

{{- define "tidewater.jobPod" -}}
{{ include "tidewater.scriptPod" . }}
restartPolicy: OnFailure
{{- end }}

{{- define "tidewater.scriptPod" -}}
{{ include "tidewater.pod" . }}
{{ include "tidewater.placement" .Values.controller }}
# The scripts are safe to interrupt, and a shell that is process 1 ignores SIGTERM.
terminationGracePeriodSeconds: 1
securityContext:
  {{- include "tidewater.nonRootPod" . | nindent 2 }}
{{- end }}

{{- define "tidewater.jobContainer" -}}
{{ include "tidewater.image" . }}
securityContext:
  {{- include "tidewater.unprivileged" . | nindent 2 }}
resources:
  # With a smaller share, one step of a script takes minutes on a saturated node.
  requests: {cpu: 100m, memory: 32Mi}
{{- end }}
