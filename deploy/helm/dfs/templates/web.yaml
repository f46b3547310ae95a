{{- if and .Values.web.enabled (not (include "dfs.isExternal" .)) -}}
{{- $web := dict "root" . "component" "web" "values" .Values.web "port" 7480 "usersSecret" (include "dfs.usersSecret" .) -}}
{{ include "dfs.httpService" $web }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "dfs.metadata" $web | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate} # a session or login link is valid in one pod only
  selector:
    matchLabels:
      {{- include "dfs.selectorLabels" $web | nindent 6 }}
  template:
    metadata:
      {{- include "dfs.podMetadata" $web | nindent 6 }}
        {{- include "dfs.credentialsChecksum" . | nindent 8 }}
    spec:
      {{- include "dfs.podSpec" $web | nindent 6 }}
      containers:
        - name: web
          # Standard output has the operator's login link, which readers of the pod's log must not get.
          command: [sh, -c, 'exec dfs web "$@" >/dev/null', sh]
          args:
            - {{ printf "--url=%s" (include "dfs.webUrl" .) | quote }}
            {{- include "dfs.listenArgs" $web | nindent 12 }}
          {{- include "dfs.container" $web | nindent 10 }}
            {{- include "dfs.credentialsEnv" . | nindent 12 }}
          ports:
            - {name: web, containerPort: 7480}
          {{- include "dfs.livenessProbes" (dict "port" "web" "tls" .Values.web.tlsSecret) | nindent 10 }}
{{- end }}
