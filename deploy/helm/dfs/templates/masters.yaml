{{- if not (include "dfs.isExternal" .) -}}
{{- $ports := dict "rpc" 7401 "raft" 7411 "metrics" 7431 -}}
{{ include "dfs.nodes" (dict "root" . "component" "master" "values" .Values.masters "ports" $ports) }}
{{- end }}
