{{- define "tidewater.certificatesJob" -}}
template:
  metadata:
    {{- include "tidewater.jobPodMetadata" (list . "certificates") | nindent 4 }}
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
  {{- include "tidewater.jobMetadata" $this | nindent 2 }}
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
{{- end }}
