{{- define "tidewater.controllerSubjects" -}}
subjects:
  - {kind: ServiceAccount, name: tidewater-controller, namespace: {{ quote .Release.Namespace }}}
{{- end }}
{{- $this := list . "controller" }}
{{- $nodeLoss := .Values.controller.handleNodeLoss }}
{{- $guard := include "tidewater.drainGuard" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: tidewater-controller
  labels:
    {{- include "tidewater.labels" $this | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, patch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [get]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  {{- if include "tidewater.snapshots" . }}
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotclasses]
    verbs: [get]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [patch]
  {{- end }}
  {{- if $nodeLoss }}
  # To taint a lost node, and to delete its pods.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, patch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, delete]
  {{- else if $guard }}
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
  {{- end }}
  {{- if .Values.snapshotter.enabled }}
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents, volumesnapshotcontents/status]
    verbs: [update]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, update, patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: tidewater-controller
  labels:
    {{- include "tidewater.labels" $this | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: tidewater-controller}
{{ include "tidewater.controllerSubjects" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames:
      - tidewater-csi-controller
      {{- if .Values.snapshotter.enabled }}
      - external-snapshotter-leader-{{ include "tidewater.driver" . | replace "." "-" }}
      {{- end }}
    verbs: [get, update]
  {{- if $guard }}
  - apiGroups: [""]
    resources: [podtemplates]
    resourceNames: [tidewater-guard]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, create, patch, delete]
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, create, update, patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tidewater-controller}
{{ include "tidewater.controllerSubjects" . }}
{{- if $nodeLoss }}
---
# The kubelets' leases show which nodes are lost.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tidewater-node-leases
  namespace: kube-node-lease
  labels:
    {{- include "tidewater.labels" $this | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tidewater-node-leases
  namespace: kube-node-lease
  labels:
    {{- include "tidewater.labels" $this | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tidewater-node-leases}
{{ include "tidewater.controllerSubjects" . }}
{{- end }}
{{- range .Values.controller.secretNamespaces }}
---
# Creating an encrypted volume needs its key. The kubelet reads the Secret for the node plugin.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tidewater-volume-keys
  namespace: {{ quote . }}
  labels:
    {{- include "tidewater.labels" $this | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tidewater-volume-keys
  namespace: {{ quote . }}
  labels:
    {{- include "tidewater.labels" $this | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tidewater-volume-keys}
{{ include "tidewater.controllerSubjects" $ }}
{{- end }}
