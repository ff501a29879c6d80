{{- define "tidewater.jobPod" -}}
{{ include "tidewater.pod" . }}
{{ include "tidewater.placement" .Values.controller }}
restartPolicy: OnFailure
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

{{- define "tidewater.certificatesJob" -}}
template:
  metadata:
    labels:
      {{- include "tidewater.labels" (list . "certificates") | nindent 6 }}
  spec:
    {{- include "tidewater.jobPod" . | nindent 4 }}
    serviceAccountName: tidewater-certificates
    containers:
      - name: certificates
        command: [sh, /etc/tidewater/scripts/certificates.sh]
        {{- include "tidewater.jobContainer" . | nindent 8 }}
        env:
          {{- include "tidewater.fieldVariable" (list "POD_NAMESPACE" "metadata.namespace") | nindent 10 }}
          - {name: VALID_DAYS, value: {{ .Values.cluster.certificates.validDays | int | quote }}}
          - {name: VOLUME_PREFIX, value: {{ quote .Values.volumePrefix }}}
        volumeMounts:
          - {name: scripts, mountPath: /etc/tidewater/scripts, readOnly: true}
          - {name: work, mountPath: /tmp}
    volumes:
      - name: scripts
        configMap: {name: tidewater-scripts}
      # Keeps the CA's key off the node's disk.
      - name: work
        emptyDir: {medium: Memory}
{{- end }}

{{- if not .Values.existingCluster.endpoints }}
{{- $this := list . "certificates" }}
{{- /* A Job cannot be changed, so each revision has its own. Tools that only render the chart count no revisions. */}}
{{- $suffix := list .Release.Revision .Chart.Version .Chart.AppVersion .Values | toJson | sha256sum | trunc 8 }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tidewater.metadata" (list . "scripts") | nindent 2 }}
data:
  {{- (.Files.Glob "files/*.sh").AsConfig | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
rules:
  # The job creates Secrets with server-side apply, for which `create` can be limited to names.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [tidewater-ca, tidewater-server-tls, tidewater-controller-tls, tidewater-node-tls]
    verbs: [get, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tidewater-certificates}
subjects:
  - {kind: ServiceAccount, name: tidewater-certificates, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: tidewater-certificates-{{ $suffix }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "tidewater.labels" $this | nindent 4 }}
spec:
  {{- include "tidewater.certificatesJob" . | nindent 2 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      {{- include "tidewater.certificatesJob" . | nindent 6 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: tidewater-init-{{ $suffix }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "tidewater.labels" (list . "init") | nindent 4 }}
spec:
  template:
    metadata:
      labels:
        {{- include "tidewater.labels" (list . "init") | nindent 8 }}
    spec:
      {{- include "tidewater.jobPod" . | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: init
          command:
            - sh
            - /etc/tidewater/scripts/init-cluster.sh
            {{- range include "tidewater.metaNodes" . | fromJsonArray }}
            - --node={{ int .id }}={{ .address }}:{{ int $.Values.cluster.meta.port }}
            {{- end }}
          {{- include "tidewater.jobContainer" . | nindent 10 }}
          env:
            {{- include "tidewater.environment" . | nindent 12 }}
          volumeMounts:
            {{- include "tidewater.tlsMount" . | nindent 12 }}
            - {name: scripts, mountPath: /etc/tidewater/scripts, readOnly: true}
      volumes:
        {{- include "tidewater.tlsVolume" (list . "controller") | nindent 8 }}
        - name: scripts
          configMap: {name: tidewater-scripts}
{{- end }}
