existingCluster:
  endpoints: ["10.0.0.1:7400"]
  tls: false
backupSchedule: {claim: backups, policies: true}
