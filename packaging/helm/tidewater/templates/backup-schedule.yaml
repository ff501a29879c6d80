{{- $schedule := .Values.backupSchedule }}
{{- $writes := or $schedule.policies $schedule.prefixes $schedule.groups }}
{{- if or $writes $schedule.standbys $schedule.repository $schedule.claim }}
{{- if not (or $writes $schedule.standbys) }}
{{- fail "set backupSchedule.policies, backupSchedule.prefixes, backupSchedule.groups or backupSchedule.standbys" }}
{{- end }}
{{- if eq (empty $schedule.repository) (empty $schedule.claim) }}
{{- fail "set either backupSchedule.repository or backupSchedule.claim" }}
{{- end }}
{{- $this := list . "backup-schedule" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
spec:
  replicas: 1
  # The claim may allow only one node.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "tidewater.selector" "backup-schedule" | nindent 6 }}
  template:
    metadata:
      {{- include "tidewater.jobPodMetadata" $this | nindent 6 }}
    spec:
      {{- include "tidewater.pod" . | nindent 6 }}
      {{- include "tidewater.placement" .Values.controller | nindent 6 }}
      automountServiceAccountToken: false
      securityContext:
        {{- include "tidewater.nonRootPod" . | nindent 8 }}
        # A repository has a file for each chunk.
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: schedule
          command:
            - tidewater
            - backup
            - schedule
            {{- if $schedule.policies }}
            - --policies
            {{- end }}
            {{- if or $schedule.prefixes $schedule.groups $schedule.standbys }}
            - --every={{ $schedule.every }}
            {{- else if or $schedule.keepLast $schedule.keepWithin }}
            {{- fail "backupSchedule.keepLast and keepWithin do not apply to policies; use `tidewater policy set`" }}
            {{- end }}
            - --parallel={{ int $schedule.parallel }}
            {{- range $flag, $prefixes := dict "prefix" $schedule.prefixes "group" $schedule.groups "standby" $schedule.standbys }}
            {{- range $prefixes }}
            - {{ printf "--%s=%s" $flag . | replace "$" "$$" | quote }}
            {{- end }}
            {{- end }}
            {{- with $schedule.keepLast }}
            - --keep-last={{ int . }}
            {{- end }}
            {{- with $schedule.keepWithin }}
            - --keep-within={{ . }}
            {{- end }}
            {{- with $schedule.standbyReplicas }}
            - --replicas={{ int . }}
            {{- end }}
          {{- include "tidewater.image" . | nindent 10 }}
          # Variables, unlike options, also serve the commands of `kubectl exec`.
          env:
            {{- include "tidewater.environment" . | nindent 12 }}
            - {name: RUST_LOG, value: {{ quote .Values.logLevel }}}
            - {name: TIDEWATER_BACKUP_REPO, value: {{ $schedule.repository | default "/backups/repository" | quote }}}
            {{- if $schedule.keySecret }}
            - {name: TIDEWATER_BACKUP_KEY_FILE, value: /etc/tidewater/key/key}
            {{- end }}
            {{- if $schedule.caConfigMap }}
            - {name: AWS_CA_BUNDLE, value: /etc/tidewater/ca/ca.crt}
            {{- end }}
          {{- with $schedule.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          securityContext:
            {{- include "tidewater.unprivileged" . | nindent 12 }}
          resources:
            {{- toYaml $schedule.resources | nindent 12 }}
          volumeMounts:
            {{- include "tidewater.tlsMount" . | nindent 12 }}
            {{- if $schedule.keySecret }}
            - {name: key, mountPath: /etc/tidewater/key, readOnly: true}
            {{- end }}
            {{- if $schedule.caConfigMap }}
            - {name: ca, mountPath: /etc/tidewater/ca, readOnly: true}
            {{- end }}
            {{- if $schedule.claim }}
            - {name: backups, mountPath: /backups, readOnly: {{ not $writes }}}
            {{- end }}
      volumes:
        {{- include "tidewater.tlsVolume" (list . "controller") | nindent 8 }}
        {{- with $schedule.keySecret }}
        - name: key
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with $schedule.caConfigMap }}
        - name: ca
          configMap: {name: {{ quote . }}}
        {{- end }}
        {{- with $schedule.claim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
{{- end }}
