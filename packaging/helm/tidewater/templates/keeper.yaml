{{- define "tidewater.keeperPod" -}}
{{ include "tidewater.nodePod" . }}
automountServiceAccountToken: false
containers:
  - name: keeper
    command: [tidewater-csi, keeper]
    {{- include "tidewater.image" . | nindent 4 }}
    env:
      {{- include "tidewater.environment" . | nindent 6 }}
    securityContext:
      privileged: true
    resources:
      {{- toYaml .Values.node.keeperResources | nindent 6 }}
    volumeMounts:
      {{- include "tidewater.nodeMounts" . | nindent 6 }}
volumes:
  {{- include "tidewater.nodeVolumes" . | nindent 2 }}
{{- end }}

{{- $this := list . "keeper" }}
{{- $revision := print (include "tidewater.labels" $this) (include "tidewater.keeperPod" .) .Values.node.podAnnotations | sha256sum | trunc 16 }}
# The keeper holds a node's mounts while its plugin restarts.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "tidewater.selector" "keeper" | nindent 6 }}
  # The job below replaces the keepers, after the plugins.
  updateStrategy:
    type: OnDelete
  template:
    metadata:
      labels:
        {{- include "tidewater.labels" $this | nindent 8 }}
        csi.tidewater.dev/revision: {{ quote $revision }}
      annotations:
        {{- include "tidewater.daemonAnnotations" .Values.node.podAnnotations | nindent 8 }}
    spec:
      {{- include "tidewater.keeperPod" . | nindent 6 }}
{{- $this = list . "replace-keepers" }}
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
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [tidewater-node]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods]
    verbs: [deletecollection]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tidewater-replace-keepers}
subjects:
  - {kind: ServiceAccount, name: tidewater-replace-keepers, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tidewater.jobMetadata" $this | nindent 2 }}
spec:
  template:
    metadata:
      {{- include "tidewater.jobPodMetadata" $this | nindent 6 }}
    spec:
      {{- include "tidewater.jobPod" . | nindent 6 }}
      serviceAccountName: tidewater-replace-keepers
      containers:
        - name: replace-keepers
          command: [sh, /etc/tidewater/scripts/replace-keepers.sh]
          {{- include "tidewater.jobContainer" . | nindent 10 }}
          env:
            {{- include "tidewater.fieldVariable" (list "POD_NAMESPACE" "metadata.namespace") | nindent 12 }}
            - {name: KEEPER_REVISION, value: {{ quote $revision }}}
          volumeMounts:
            - {name: scripts, mountPath: /etc/tidewater/scripts, readOnly: true}
            - {name: work, mountPath: /tmp}
      volumes:
        - name: scripts
          configMap: {name: tidewater-scripts}
        - name: work
          emptyDir: {medium: Memory}
