apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tidewater.metadata" (list . "scripts") | nindent 2 }}
data:
  {{- (.Files.Glob "files/*.sh").AsConfig | nindent 2 }}
