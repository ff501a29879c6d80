{{- if and (include "tidewater.drainGuard" .) (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
# RBAC cannot limit which pods the controller creates or changes. Without this policy, a pod would give it the
# namespace's Secrets and root on any node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: tidewater-guard
  labels:
    {{- include "tidewater.labels" (list . "guard") | nindent 4 }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE, UPDATE]}
  matchConditions:
    - name: controller
      expression: request.userInfo.username == "system:serviceaccount:{{ .Release.Namespace }}:tidewater-controller"
  variables:
    - name: containers
      expression: object.spec.containers + object.spec.?initContainers.orValue([])
  validations:
    - message: a drain guard must use the service account tidewater-guard
      expression: object.spec.serviceAccountName == "tidewater-guard"
    - message: a drain guard must be unprivileged
      expression: >-
        !object.spec.?hostNetwork.orValue(false) && !object.spec.?hostPID.orValue(false)
        && !object.spec.?hostIPC.orValue(false)
        && variables.containers.all(c, !c.?securityContext.?privileged.orValue(false)
          && !c.?securityContext.?capabilities.?add.hasValue() && c.?ports.orValue([]).all(p, !has(p.hostPort)))
    - message: a drain guard must not use Secrets or storage
      expression: >-
        object.spec.?volumes.orValue([]).all(v, has(v.configMap) || has(v.emptyDir) || has(v.downwardAPI)
          || has(v.projected) && v.projected.sources.all(s, !has(s.secret)))
        && variables.containers.all(c, c.?envFrom.orValue([]).all(e, !has(e.secretRef))
          && c.?env.orValue([]).all(e, !e.?valueFrom.?secretKeyRef.hasValue()))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: tidewater-guard
  labels:
    {{- include "tidewater.labels" (list . "guard") | nindent 4 }}
spec:
  policyName: tidewater-guard
  validationActions: [Deny]
{{- end }}
