{{/*
A Job cannot be changed, so each revision of the release has its own. The values are part of its name because tools that
only render the chart count no revisions. Takes the root context and the component's name.
*/}}
{{- define "tidewater.jobMetadata" -}}
{{- $root := index . 0 }}
{{- $inputs := list $root.Release.Revision $root.Chart $root.Values (include "tidewater.endpoints" $root) -}}
name: tidewater-{{ index . 1 }}-{{ toJson $inputs | sha256sum | trunc 8 }}
namespace: {{ quote $root.Release.Namespace }}
labels:
  {{- include "tidewater.labels" . | nindent 2 }}
{{- end }}

{{- define "tidewater.jobPod" -}}
{{ include "tidewater.pod" . }}
{{ include "tidewater.placement" .Values.controller }}
restartPolicy: OnFailure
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
  requests: {cpu: 10m, memory: 32Mi}
{{- end }}
