{{- if and .Values.s3.enabled (not (include "dfs.isExternal" .)) -}}
{{- $s3 := dict "root" . "component" "s3" "values" .Values.s3 "usersSecret" (include "dfs.usersSecret" .) -}}
{{- $name := include "dfs.name" $s3 -}}
{{- $credentials := .Values.s3.credentials -}}
{{- if ne (empty $credentials.accessKeyId) (empty $credentials.secretAccessKey) -}}
{{- fail "set both s3.credentials.accessKeyId and s3.credentials.secretAccessKey, or neither" -}}
{{- end -}}
{{- if $credentials.accessKeyId -}}
{{- if $credentials.existingSecret -}}
{{- fail "set either s3.credentials.existingSecret or s3.credentials.accessKeyId, not both" -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  {{- include "dfs.metadata" $s3 | nindent 2 }}
data:
  {{ quote $credentials.accessKeyIdKey }}: {{ b64enc $credentials.accessKeyId | quote }}
  {{ quote $credentials.secretAccessKeyKey }}: {{ b64enc $credentials.secretAccessKey | quote }}
---
{{ end -}}
{{ if .Values.s3.users -}}
{{- if .Values.s3.usersSecret -}}
{{- fail "set either s3.usersSecret or s3.users, not both" -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  {{- include "dfs.metadata" (dict "root" . "component" "s3-users") | nindent 2 }}
data:
  credentials: {{ include "dfs.usersFile" . | b64enc | quote }}
---
{{ end -}}
{{ $policies := dict -}}
{{ range .Values.s3.buckets -}}
  {{ if kindIs "map" . -}}
    {{ if hasKey $policies .name }}{{ fail (printf "s3.buckets has two policies for %s" .name) }}{{ end -}}
    {{ $_ := set $policies .name (.policy | default "none") -}}
  {{ end -}}
{{ end -}}
# A pod of an earlier revision reads this too, so its restart cannot publish a bucket again.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "dfs.metadata" (dict "root" . "component" "s3-policies") | nindent 2 }}
data:
  ROOT: {{ quote .Values.s3.root }}
  POLICIES: {{ toJson $policies | quote }}
---
{{ include "dfs.httpService" $s3 }}
---
{{ include "dfs.disruptionBudget" $s3 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "dfs.metadata" $s3 | nindent 2 }}
spec:
  replicas: {{ .Values.s3.replicas }}
  strategy:
    {{- /* With required anti-affinity, there may be no Kubernetes node for an additional pod. */}}
    {{- $surge := ternary 0 1 (eq .Values.s3.antiAffinity "required") }}
    rollingUpdate: {maxSurge: {{ $surge }}, maxUnavailable: {{ sub 1 $surge }}}
  selector:
    matchLabels:
      {{- include "dfs.selectorLabels" $s3 | nindent 6 }}
  template:
    metadata:
      {{- include "dfs.podMetadata" $s3 | nindent 6 }}
        {{- include "dfs.credentialsChecksum" . | nindent 8 }}
        checksum/policies: {{ toJson $policies | sha256sum | quote }}
    spec:
      # After the drain, the gateway gives requests in progress 20 seconds.
      terminationGracePeriodSeconds: {{ add .Values.s3.drainSeconds 30 }}
      {{- include "dfs.podSpec" $s3 | nindent 6 }}
      initContainers:
        - name: buckets
          command:
            - sh
            - -c
            # Wait for the masters here, because the kubelet restarts a failed container with a growing delay.
            - |
              trap 'exit 1' TERM
              until dfs stat / >/dev/null; do sleep 2; done
              exec dfs mkdir --parents --verbose -- "$@"
            - sh
          args:
            - {{ quote .Values.s3.root }}
            {{- range .Values.s3.buckets }}
            - {{ printf "%s/%s" (trimSuffix "/" $.Values.s3.root) (kindIs "map" . | ternary . (dict "name" .)).name | quote }}
            {{- end }}
          {{- include "dfs.container" $s3 | nindent 10 }}
        - name: policies # also without public buckets, because earlier values may have had some
          command:
            - python3
            - -Pc
            - |
              {{- .Files.Get "files/apply_policies.py" | nindent 14 }}
          envFrom: [configMapRef: {name: {{ $name }}-policies}]
          {{- include "dfs.container" $s3 | nindent 10 }}
      containers:
        - name: s3
          command: [dfs, s3]
          args:
            - {{ printf "--root=%s" .Values.s3.root | quote }}
            - --workers={{ .Values.s3.workers }}
            - --drain={{ .Values.s3.drainSeconds }}
            - "--metrics={{ .Values.network.bindAddress }}:7431"
            - --server-name={{ $name }}.{{ .Release.Namespace }}
            - --server-name={{ $name }}.{{ .Release.Namespace }}.svc
            - --server-name={{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.network.clusterDomain }}
            {{- with dig "ingress" "host" "" .Values.s3 }}
            - --server-name={{ . }}
            {{- end }}
            {{- include "dfs.listenArgs" (set $s3 "port" 9000) | nindent 12 }}
          {{- include "dfs.container" $s3 | nindent 10 }}
            {{- include "dfs.credentialsEnv" . | nindent 12 }}
          ports:
            - {name: s3, containerPort: 9000}
            - {name: metrics, containerPort: 7431}
          {{- include "dfs.livenessProbes" (dict "port" "s3" "tls" .Values.s3.tlsSecret) | nindent 10 }}
          readinessProbe:
            httpGet: {path: /-/ready, port: s3, scheme: {{ ternary "HTTPS" "HTTP" (ne .Values.s3.tlsSecret "") }}}
            periodSeconds: 2
            timeoutSeconds: 5
            # All gateways fail this probe together. Requests wait 30 seconds for a leader, and so does the Service.
            failureThreshold: 15
{{- end }}
