{{- if and (include "dfs.hasCsi" .) (dig "createResourceQuota" true (.Values.csi | default dict)) -}}
# GKE admits pods of these classes only if a quota of their namespace selects them. This one limits nothing.
apiVersion: v1
kind: ResourceQuota
metadata:
  {{- include "dfs.metadata" (dict "root" . "component" "critical-pods") | nindent 2 }}
spec:
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
{{- end }}
