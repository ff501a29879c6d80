{{/* The parts that the jobs which back up the metadata share. */}}

{{- define "tidewater.backupDirectory" -}}
hostPath:
  path: {{ printf "%s/backups" .Values.cluster.dataDir | clean | quote }}
  type: DirectoryOrCreate
{{- end }}

{{/* Takes the root context and the meta nodes on which the pod may run. */}}
{{- define "tidewater.backupPod" -}}
{{- $root := index . 0 }}
{{- $cluster := $root.Values.cluster }}
{{- $cordon := dict "key" "node.kubernetes.io/unschedulable" "operator" "Exists" -}}
{{ include "tidewater.pod" $root }}
{{ include "tidewater.metaAffinity" (index . 1) }}
tolerations:
  {{- append $cluster.tolerations $cordon | toYaml | nindent 2 }}
restartPolicy: Never
terminationGracePeriodSeconds: 1
# The user is root, who owns the node's directory. The group gives access to a claim.
securityContext: {fsGroup: 65534}
volumes:
  {{- include "tidewater.tlsVolume" (list $root "controller") | nindent 2 }}
  - name: scripts
    configMap: {name: tidewater-scripts}
  - name: work
    emptyDir: {medium: Memory}
  - name: backups
    {{- with $cluster.backup.claim }}
    persistentVolumeClaim: {claimName: {{ quote . }}}
    {{- else }}
    {{- include "tidewater.backupDirectory" $root | nindent 4 }}
    {{- end }}
{{- end }}

{{/* Ends with the variables, so that the caller can add more. */}}
{{- define "tidewater.backupContainer" -}}
{{ include "tidewater.jobContainer" . }}
volumeMounts:
  {{- include "tidewater.tlsMount" . | nindent 2 }}
  - {name: scripts, mountPath: /etc/tidewater/scripts, readOnly: true}
  - {name: work, mountPath: /tmp}
  - {name: backups, mountPath: /backups}
env:
  {{- include "tidewater.environment" . | nindent 2 }}
  {{- include "tidewater.fieldVariable" (list "NODE_NAME" "spec.nodeName") | nindent 2 }}
  - {name: KEEP, value: {{ .Values.cluster.backup.keep | int | quote }}}
{{- end }}
