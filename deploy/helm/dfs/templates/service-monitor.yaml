{{- $monitor := .Values.serviceMonitor | default dict -}}
{{- if $monitor.enabled -}}
{{- /* The gateways get a second Service, because their first one may be reachable from outside. */ -}}
{{- $hasS3 := and .Values.s3.enabled (not (include "dfs.isExternal" .)) -}}
{{- range $component, $isEnabled := dict "s3" $hasS3 "csi-node" (include "dfs.hasCsi" .) -}}
{{- if $isEnabled -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "dfs.metadata" (dict "root" $ "component" (printf "%s-metrics" $component)) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "dfs.selectorLabels" (dict "root" $ "component" $component) | nindent 4 }}
  ports:
    - {name: metrics, port: 7431}
---
{{ end -}}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- $metadata := include "dfs.metadata" (dict "root" . "component" "metrics") | fromYaml }}
  {{- set $metadata "labels" (merge $metadata.labels ($monitor.labels | default dict)) | toYaml | nindent 2 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/name: dfs
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  endpoints:
    - port: metrics
      # All releases share the job "dfs". The alert rules and the dashboard tell them apart by this label.
      relabelings:
        - action: replace
          targetLabel: dfs_cluster
          replacement: {{ printf "%s/%s" .Release.Namespace .Release.Name | quote }}
      {{- with $monitor.interval }}
      interval: {{ quote . }}
      {{- end }}
{{- end }}
