{{- /*
`helm upgrade --reuse-values` replaces values.yaml with that of the installed chart, so this repeats the defaults that
chart 0.1.0 lacks. Helm renders the files in reverse order of their names, so all other templates see the result.
*/}}
{{- define "tidewater.addedDefaults" -}}
enabled: true
storageClass: {volumeBindingMode: Immediate}
cluster:
  priorityClassName: system-node-critical
  podAnnotations: {}
  confirmChange: ""
  backup: {schedule: "43 * * * *", beforeUpgrade: true, keep: 48, claim: ""}
  chunkserver: {nodes: {}, topologyFromNodes: false}
backupSchedule:
  repository: ""
  claim: ""
  envSecret: ""
  keySecret: ""
  caConfigMap: ""
  policies: false
  every: 1h
  prefixes: []
  groups: []
  standbys: []
  standbyReplicas: 0
  keepLast: 0
  keepWithin: ""
  parallel: 4
  resources: {requests: {cpu: 100m, memory: 256Mi}}
uninstallGuard: {enabled: true}
jobs: {podAnnotations: {}}
controller: {priorityClassName: system-cluster-critical, podAnnotations: {}, handleNodeLoss: true, secretNamespaces: []}
node:
  allowMountLoss: false
  replacePods: false
  trimInterval: 24h
  metricsAddress: 127.0.0.1
  priorityClassName: system-node-critical
  podAnnotations: {}
drainGuard: {enabled: true}
snapshots: {enabled: true}
{{- end }}
{{- range $key, $value := mergeOverwrite (include "tidewater.addedDefaults" . | fromYaml) .Values }}
{{- $_ := set $.Values $key $value }}
{{- end }}
