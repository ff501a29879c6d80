{{- $this := list . "controller" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
spec:
  replicas: {{ int .Values.controller.replicas }}
  selector:
    matchLabels:
      {{- include "tidewater.selector" "controller" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "tidewater.labels" $this | nindent 8 }}
      annotations:
        {{- /* The pod is safe to evict, because its emptyDir holds only a socket. */}}
        {{- $own := dict "kubectl.kubernetes.io/default-container" "controller" "cluster-autoscaler.kubernetes.io/safe-to-evict" "true" }}
        {{- merge dict .Values.controller.podAnnotations $own | toYaml | nindent 8 }}
    spec:
      {{- include "tidewater.pod" . | nindent 6 }}
      {{- include "tidewater.placement" .Values.controller | nindent 6 }}
        # Drains can leave all replicas on one node. By default, its loss would stop the controller for five minutes more.
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
      serviceAccountName: tidewater-controller
      priorityClassName: {{ quote .Values.controller.priorityClassName }}
      securityContext:
        {{- include "tidewater.nonRootPod" . | nindent 8 }}
      # Unlike anti-affinity, this also allows two replicas in a cluster of one node.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              {{- include "tidewater.selector" "controller" | nindent 14 }}
      containers:
        - name: controller
          command:
            - tidewater-csi
            - controller
            - --kubernetes
            - --socket=/csi/csi.sock
            - --health-address=0.0.0.0:9808
            - {{ printf "--volume-prefix=%s" .Values.volumePrefix | quote }}
            - --keep-deleted={{ .Values.controller.keepDeleted }}
            {{- if and (include "tidewater.snapshots" .) (not .Values.snapshotter.enabled) }}
            - --snapshots
            {{- end }}
            {{- if include "tidewater.drainGuard" . }}
            - --drain-guard
            {{- end }}
            {{- if not .Values.controller.handleNodeLoss }}
            - --ignore-node-loss
            {{- end }}
            {{- range $key, $value := .Values.node.nodeSelector }}
            - {{ printf "--node-label=%s=%s" $key $value | quote }}
            {{- end }}
          {{- include "tidewater.image" . | nindent 10 }}
          env:
            {{- include "tidewater.environment" . | nindent 12 }}
            {{- include "tidewater.fieldVariable" (list "POD_NAME" "metadata.name") | nindent 12 }}
            {{- include "tidewater.fieldVariable" (list "POD_NAMESPACE" "metadata.namespace") | nindent 12 }}
          securityContext:
            {{- include "tidewater.unprivileged" . | nindent 12 }}
          resources:
            {{- toYaml .Values.controller.resources | nindent 12 }}
          ports:
            - {name: health, containerPort: 9808}
          readinessProbe:
            httpGet: {port: health, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {port: health, path: /healthz}
            periodSeconds: 20
            timeoutSeconds: 10
          volumeMounts:
            - {name: socket, mountPath: /csi}
            {{- include "tidewater.tlsMount" . | nindent 12 }}
        {{- if .Values.snapshotter.enabled }}
        - name: snapshotter
          image: {{ quote .Values.snapshotter.image }}
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=2m]
          env:
            {{- include "tidewater.fieldVariable" (list "POD_NAMESPACE" "metadata.namespace") | nindent 12 }}
          securityContext:
            {{- include "tidewater.unprivileged" . | nindent 12 }}
          resources:
            {{- toYaml .Values.snapshotter.resources | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - name: socket
          emptyDir: {}
        {{- include "tidewater.tlsVolume" $this | nindent 8 }}
