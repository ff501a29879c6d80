{{- /* Helm renders the files in reverse order of their names, so this error comes before any nil pointer. */}}
{{- if not (hasKey .Values "uninstallGuard") }}
{{- fail "the values lack this chart's defaults; use --reset-then-reuse-values instead of --reuse-values" }}
{{- end }}
