{{- if not (include "dfs.isExternal" .) -}}
{{- if lt (int .Values.chunkServers.replicas) (int .Values.config.replication) -}}
{{- fail "chunkServers.replicas is less than config.replication, so every file would stay under-replicated" -}}
{{- end -}}
{{- $ports := dict "rpc" 7421 "metrics" 7431 -}}
{{ include "dfs.nodes" (dict "root" . "component" "chunk" "values" .Values.chunkServers "ports" $ports) }}
{{- end }}
