{{- if not .Values.clusterSecret.existingSecret -}}
{{- $name := include "dfs.clusterSecretName" . -}}
{{- $stored := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "cluster.secret" "" -}}
{{- $masters := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-master" (include "dfs.fullname" .)) -}}
{{- if and $masters (not $stored) -}}
{{- fail (printf "the cluster is installed, but the Secret %s is missing; restore it, or set clusterSecret.existingSecret" $name) -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  {{- include "dfs.metadata" (dict "root" . "component" "cluster-secret") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
# Rendering without a connection to Kubernetes generates another secret. The API server then refuses to replace this one.
immutable: true
data:
  cluster.secret: {{ $stored | default (randAlphaNum 64 | b64enc) | quote }}
{{- end }}
