{{/* Names and labels. Templates that describe one component take (dict "root" $ "component" NAME). */}}

{{/* At most 40 characters, which leaves room for the suffixes of StatefulSets and CronJobs. */}}
{{- define "dfs.fullname" -}}
{{- $default := ternary .Release.Name (printf "%s-dfs" .Release.Name) (contains "dfs" .Release.Name) -}}
{{- $name := .Values.fullnameOverride | default $default -}}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$" $name) -}}
{{- fail (printf "%q cannot be the prefix of object names; set fullnameOverride to at most 40 lower-case letters, digits and hyphens, beginning with a letter" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{- define "dfs.name" -}}
{{ include "dfs.fullname" .root }}-{{ .component }}
{{- end -}}

{{- define "dfs.clusterSecretName" -}}
{{ .Values.clusterSecret.existingSecret | default (printf "%s-cluster-secret" (include "dfs.fullname" .)) }}
{{- end -}}

{{- define "dfs.selectorLabels" -}}
app.kubernetes.io/name: dfs
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .component }}
{{- end -}}

{{- define "dfs.metadata" -}}
name: {{ include "dfs.name" . }}
namespace: {{ .root.Release.Namespace | quote }}
labels:
  {{- include "dfs.selectorLabels" . | nindent 2 }}
  app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .root.Release.Service }}
  helm.sh/chart: {{ printf "dfs-%s" .root.Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "dfs.webUrl" -}}
{{- $ingress := .Values.web.ingress | default dict -}}
{{- if .Values.web.url -}}
{{ .Values.web.url }}
{{- else if $ingress.host -}}
{{ empty $ingress.tlsSecret | ternary "http" "https" }}://{{ $ingress.host }}
{{- else -}}
{{ ternary "https" "http" (ne .Values.web.tlsSecret "") }}://localhost:7480
{{- end -}}
{{- end -}}
