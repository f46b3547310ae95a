{{- if not (include "dfs.isExternal" .) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "dfs.metadata" (dict "root" . "component" "config") | nindent 2 }}
data:
  cluster.ini: |
    {{- include "dfs.clusterIni" . | nindent 4 }}
  {{- range .Values.paused }}
  {{- if not (contains (printf ":%s]" .) (include "dfs.clusterIni" $)) }}
  {{- fail (printf "paused lists %q, which is not a master or chunk server pod of this release" .) }}
  {{- end }}
  {{ . }}.paused: ""
  {{- end }}
{{- end }}
