{{/* Takes the hook's events and its weight. */}}
{{- define "tidewater.hook" -}}
annotations:
  helm.sh/hook: {{ index . 0 }}
  helm.sh/hook-weight: {{ index . 1 | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  helm.sh/hook-output-log-policy: hook-failed
{{- end }}

{{/* A Job's spec, up to the common fields of its pod. Takes the root context and the component's name. */}}
{{- define "tidewater.guardJob" -}}
backoffLimit: 0
activeDeadlineSeconds: 600
ttlSecondsAfterFinished: 3600
template:
  metadata:
    {{- include "tidewater.jobPodMetadata" . | nindent 4 }}
  spec:
    {{- include "tidewater.scriptPod" (index . 0) | nindent 4 }}
    restartPolicy: Never
{{- end }}

{{- $this := list . "check-layout" }}
{{- $events := "pre-install,pre-upgrade,pre-rollback" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
  {{- include "tidewater.hook" (list $events -2) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
  {{- include "tidewater.hook" (list $events -2) | nindent 2 }}
rules:
  {{- include "tidewater.layoutRules" . | nindent 2 }}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tidewater-existing-cluster]
    verbs: [get, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
  {{- include "tidewater.hook" (list $events -1) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tidewater-check-layout}
subjects:
  - {kind: ServiceAccount, name: tidewater-check-layout, namespace: {{ quote .Release.Namespace }}}
---
# A job makes this check, because `lookup` finds nothing in tools that only render the chart.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tidewater.jobMetadata" $this | nindent 2 }}
  {{- include "tidewater.hook" (list $events 0) | nindent 2 }}
spec:
  {{- include "tidewater.guardJob" $this | nindent 2 }}
      serviceAccountName: tidewater-check-layout
      containers:
        - name: check-layout
          # This revision's scripts are not installed yet. Kubernetes turns each $$ into a $.
          command:
            - sh
            - -euc
            - |
              {{- print (.Files.Get "files/api.sh") (.Files.Get "files/layout.sh") "check_layout" | replace "$" "$$" | nindent 14 }}
          {{- include "tidewater.jobContainer" . | nindent 10 }}
          env:
            {{- include "tidewater.layoutEnvironment" . | nindent 12 }}
            {{- if .Values.existingCluster.endpoints }}
            {{- include "tidewater.environment" . | nindent 12 }}
            {{- end }}
          volumeMounts:
            - {name: work, mountPath: /tmp}
            {{- if .Values.existingCluster.endpoints }}
            {{- include "tidewater.tlsMount" . | nindent 12 }}
            {{- end }}
      volumes:
        {{- if .Values.existingCluster.endpoints }}
        {{- include "tidewater.tlsVolume" (list . "controller") | nindent 8 }}
        {{- end }}
        - name: work
          emptyDir: {medium: Memory}
{{- if .Values.uninstallGuard.enabled }}
{{- $this = list . "check-unused" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tidewater.jobMetadata" $this | nindent 2 }}
  {{- include "tidewater.hook" (list "pre-delete" 0) | nindent 2 }}
spec:
  {{- include "tidewater.guardJob" $this | nindent 2 }}
      automountServiceAccountToken: false
      containers:
        - name: check-unused
          command: [sh, /etc/tidewater/scripts/unused.sh]
          {{- include "tidewater.jobContainer" . | nindent 10 }}
          env:
            {{- include "tidewater.environment" . | nindent 12 }}
            # The chart's own servers may also have clients outside Kubernetes.
            - {name: VOLUME_PREFIX, value: {{ empty .Values.existingCluster.endpoints | ternary "" .Values.volumePrefix | quote }}}
            - {name: ROLL_BACK, value: "helm rollback {{ .Release.Name }} {{ .Release.Revision }} -n {{ .Release.Namespace }}"}
          volumeMounts:
            {{- include "tidewater.tlsMount" . | nindent 12 }}
            - {name: scripts, mountPath: /etc/tidewater/scripts, readOnly: true}
      volumes:
        {{- include "tidewater.tlsVolume" (list . "controller") | nindent 8 }}
        - name: scripts
          configMap: {name: tidewater-scripts}
{{- end }}
