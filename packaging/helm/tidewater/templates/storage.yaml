{{- /* Not empty if the driver or the sidecar serves VolumeSnapshot objects. */}}
{{- define "tidewater.snapshots" -}}
{{- if or .Values.snapshots.enabled .Values.snapshotter.enabled }}true{{ end }}
{{- end }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ include "tidewater.driver" . }}
  labels:
    {{- include "tidewater.labels" (list . "driver") | nindent 4 }}
spec:
  # Tidewater's fencing allows one writer, and releases a lost node's volumes sooner than the attach controller.
  attachRequired: false
  podInfoOnMount: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
{{- with .Values.storageClass }}
{{- if .create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .name }}
  labels:
    {{- include "tidewater.labels" (list $ "driver") | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .default }}
provisioner: {{ include "tidewater.driver" $ }}
reclaimPolicy: {{ .reclaimPolicy }}
allowVolumeExpansion: true
volumeBindingMode: {{ .volumeBindingMode }}
{{- with .parameters }}
parameters:
  {{- range $name, $value := . }}
  {{- /* Helm reads numbers as floats, and would print a large one with an exponent. */}}
  {{ quote $name }}: {{ ternary (toJson $value) $value (kindIs "float64" $value) | quote }}
  {{- end }}
{{- end }}
{{- with .mountOptions }}
mountOptions:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- if and (include "tidewater.snapshots" .) (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1") }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ quote .Values.storageClass.name }}
  labels:
    {{- include "tidewater.labels" (list . "driver") | nindent 4 }}
driver: {{ include "tidewater.driver" . }}
deletionPolicy: Delete
{{- end }}
