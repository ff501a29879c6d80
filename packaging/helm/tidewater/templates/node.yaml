{{- $this := list . "node" }}
{{- $kubelet := clean .Values.node.kubeletDir }}
{{- $port := int .Values.node.healthPort }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
---
# The plugin reads each volume's access modes and workload, and reports a volume's faults to its pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: tidewater-node
  labels:
    {{- include "tidewater.labels" $this | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods, persistentvolumes]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [get]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  {{- if .Values.node.replacePods }}
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: tidewater-node
  labels:
    {{- include "tidewater.labels" $this | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: tidewater-node}
subjects:
  - {kind: ServiceAccount, name: tidewater-node, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "tidewater.selector" "node" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "tidewater.labels" $this | nindent 8 }}
      annotations:
        {{- include "tidewater.daemonAnnotations" .Values.node.podAnnotations | nindent 8 }}
    spec:
      {{- include "tidewater.nodePod" . | nindent 6 }}
      serviceAccountName: tidewater-node
      # To measure the memory and network use of the pods' processes, and to read the kubelet's mount table and the
      # chunkserver's devices.
      hostPID: true
      containers:
        - name: plugin
          command:
            {{- with include "tidewater.deviceLinks" . | fromJson }}
            - sh
            - /etc/tidewater/scripts/link-devices.sh
            {{- range $link, $directory := . }}
            - {{ printf "%s=%s" $link $directory | quote }}
            {{- end }}
            - --
            {{- end }}
            - tidewater-csi
            - node
            - --kubernetes
            - --node-name=$(NODE_NAME)
            - --cgroup-root=/host/cgroup
            - --health-address={{ .Values.node.metricsAddress }}:{{ $port }}
            # Without the @, the kubelet sends an HTTP/2 authority that the plugin's gRPC library rejects.
            - --socket={{ $kubelet }}/plugins/{{ include "tidewater.driver" . }}/tidewater@csi.sock
            - --registration-dir={{ $kubelet }}/plugins_registry
            - --trim-interval={{ .Values.node.trimInterval }}
            {{- if .Values.node.replacePods }}
            - --replace-pods
            {{- end }}
            {{- if .Values.node.allowMountLoss }}
            - --allow-mount-loss
            {{- end }}
          {{- include "tidewater.image" . | nindent 10 }}
          env:
            {{- include "tidewater.environment" . | nindent 12 }}
            {{- include "tidewater.fieldVariable" (list "NODE_NAME" "spec.nodeName") | nindent 12 }}
          securityContext:
            privileged: true
          resources:
            {{- toYaml .Values.node.resources | nindent 12 }}
          ports:
            - {name: health, containerPort: {{ $port }}}
          startupProbe:
            httpGet: {host: 127.0.0.1, port: health, path: /healthz}
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 300
          readinessProbe:
            # The event of a failed httpGet probe would omit the reason.
            exec:
              command: [curl, -s, --fail-with-body, --noproxy, "*", "http://127.0.0.1:{{ $port }}/readyz"]
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: health, path: /healthz}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          volumeMounts:
            {{- include "tidewater.nodeMounts" . | nindent 12 }}
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            - {name: cgroup, mountPath: /host/cgroup, readOnly: true}
            # For the rules that keep the node from activating LVM volumes in the pods' block devices.
            - {name: udev-rules, mountPath: /run/udev/rules.d}
            - {name: scripts, mountPath: /etc/tidewater/scripts, readOnly: true}
      volumes:
        {{- include "tidewater.nodeVolumes" . | nindent 8 }}
        - name: kubelet
          hostPath: {path: {{ quote $kubelet }}, type: Directory}
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        - name: udev-rules
          hostPath: {path: /run/udev/rules.d, type: DirectoryOrCreate}
        - name: scripts
          configMap: {name: tidewater-scripts}
