{{- $backup := .Values.cluster.backup }}
{{- if and $backup.schedule (not .Values.existingCluster.endpoints) }}
{{- $nodes := include "tidewater.metaNodes" . | fromJsonArray }}
{{- /* Without a claim, each meta node keeps its own backups, so that any one survivor is enough. */}}
{{- range $index, $group := empty $backup.claim | ternary (chunk 1 $nodes) (list $nodes) }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: tidewater-backup-{{ add1 $index }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "tidewater.labels" (list $ "backup") | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      activeDeadlineSeconds: 900
      backoffLimit: 2
      template:
        metadata:
          {{- include "tidewater.jobPodMetadata" (list $ "backup") | nindent 10 }}
        spec:
          {{- include "tidewater.backupPod" (list $ $group) | nindent 10 }}
          automountServiceAccountToken: false
          containers:
            - name: backup
              command: [sh, /etc/tidewater/scripts/backup.sh, scheduled]
              {{- include "tidewater.backupContainer" $ | nindent 14 }}
{{- end }}
{{- end }}
