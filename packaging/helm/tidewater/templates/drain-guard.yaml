{{- /* Not empty if drains are guarded. The servers of an existing cluster are not the chart's to guard. */}}
{{- define "tidewater.drainGuard" -}}
{{- if and .Values.drainGuard.enabled (not .Values.existingCluster.endpoints) }}true{{ end }}
{{- end }}
{{- if include "tidewater.drainGuard" . }}
{{- $this := list . "guard" }}
# The controller runs this pod on each server's node, and manages the disruption budgets that cover it.
apiVersion: v1
kind: PodTemplate
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
template:
  metadata:
    labels:
      {{- include "tidewater.selector" "guard" | nindent 6 }}
    annotations:
      # The autoscaler would otherwise never evict a pod with this kind of owner. The budgets still apply.
      {{- merge (dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "true") .Values.jobs.podAnnotations | toYaml | nindent 6 }}
  spec:
    {{- include "tidewater.pod" . | nindent 4 }}
    serviceAccountName: tidewater-guard
    priorityClassName: {{ quote .Values.cluster.priorityClassName }}
    terminationGracePeriodSeconds: 1
    # The pod bypasses the scheduler, so no other taint affects it. Karpenter would skip a pod that tolerates all.
    tolerations:
      - {operator: Exists, effect: NoExecute}
    securityContext:
      {{- include "tidewater.nonRootPod" . | nindent 6 }}
    containers:
      # With resource requests, the kubelet of a full node would evict workloads to admit the pod.
      - name: guard
        command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
        {{- include "tidewater.image" . | nindent 8 }}
        env:
          {{- include "tidewater.fieldVariable" (list "POD_NAMESPACE" "metadata.namespace") | nindent 10 }}
          # An emptyDir would make `kubectl drain` demand --delete-emptydir-data.
          - {name: TMPDIR, value: /dev/shm}
        securityContext:
          {{- include "tidewater.unprivileged" . | nindent 10 }}
        readinessProbe:
          exec:
            command: [sh, /etc/tidewater/scripts/guard-ready.sh]
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 2
        volumeMounts:
          - {name: scripts, mountPath: /etc/tidewater/scripts, readOnly: true}
    volumes:
      - name: scripts
        configMap: {name: tidewater-scripts}
---
# No guard can be evicted while no controller runs.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "tidewater.metadata" (list . "controller") | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "tidewater.selector" "controller" | nindent 6 }}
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
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [tidewater-csi-controller]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "tidewater.metadata" $this | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tidewater-guard}
subjects:
  - {kind: ServiceAccount, name: tidewater-guard, namespace: {{ quote .Release.Namespace }}}
{{- end }}
