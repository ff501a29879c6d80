{{- if not .Values.existingCluster.endpoints }}
{{- $this := list . "rollout" }}
{{- $nodes := include "tidewater.metaNodes" . | fromJsonArray }}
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
  {{- include "tidewater.layoutRules" . | nindent 2 }}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tidewater-cluster]
    verbs: [create, patch]
  - apiGroups: [apps]
    resources: [controllerrevisions]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tidewater-rollout}
subjects:
  - {kind: ServiceAccount, name: tidewater-rollout, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tidewater.jobMetadata" $this | nindent 2 }}
spec:
  # Only a refusal of the values is final.
  backoffLimit: 100
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {operator: In, values: [4]}
  template:
    metadata:
      {{- include "tidewater.jobPodMetadata" $this | nindent 6 }}
    spec:
      {{- include "tidewater.backupPod" (list . $nodes) | nindent 6 }}
      serviceAccountName: tidewater-rollout
      containers:
        - name: rollout
          command:
            - sh
            - /etc/tidewater/scripts/rollout.sh
            {{- range $nodes }}
            - --node={{ int .id }}={{ .address }}:{{ int $.Values.cluster.meta.port }}
            {{- end }}
          {{- include "tidewater.backupContainer" . | nindent 10 }}
            {{- include "tidewater.layoutEnvironment" . | nindent 12 }}
            - {name: REVISION, value: {{ include "tidewater.revision" . | quote }}}
            - {name: BACK_UP, value: {{ quote .Values.cluster.backup.beforeUpgrade }}}
{{- end }}
