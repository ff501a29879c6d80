existingCluster:
  endpoints: ["10.0.0.1:7400", "10.0.0.2:7400"]
  controllerSecret: admin
  nodeSecret: nodes
image:
  pullSecrets: [registry]
backupSchedule: {claim: backups, standbys: [""], standbyReplicas: 2, every: 1m}
controller: {secretNamespaces: [volume-keys]}
