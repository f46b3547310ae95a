{{/* The parts that all pods share. Each template takes (dict "root" $ "component" NAME "values" ITS_VALUES).
"usersSecret" names a Secret with the credentials file. A value that is newer than the first chart may be missing,
because `helm upgrade --reuse-values` adds no defaults. */}}

{{/* Pods have no version labels, so that a new chart version alone restarts nothing. */}}
{{- define "dfs.podMetadata" -}}
labels:
  {{- merge (include "dfs.selectorLabels" . | fromYaml) .values.podLabels | toYaml | nindent 2 }}
annotations:
  checksum/config: {{ include "dfs.clusterSection" .root | sha256sum | quote }}
  {{- with .values.podAnnotations }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end -}}

{{/* Takes "serviceAccount" too, for a pod that uses the Kubernetes API. */}}
{{- define "dfs.scheduling" -}}
automountServiceAccountToken: {{ not (empty .serviceAccount) }}
{{- with .serviceAccount }}
serviceAccountName: {{ . }}
{{- end }}
enableServiceLinks: false
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick .values "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- if or .values.nodeAffinity .values.antiAffinity }}
affinity:
  {{- with .values.nodeAffinity }}
  nodeAffinity:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- if .values.antiAffinity }}
  {{- $selector := dict "matchLabels" (include "dfs.selectorLabels" . | fromYaml) }}
  {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
  podAntiAffinity:
    {{- if eq .values.antiAffinity "required" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      {{- list $term | toYaml | nindent 6 }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 6 }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end -}}

{{- define "dfs.clusterSecretVolume" -}}
- name: cluster-secret
  secret:
    secretName: {{ include "dfs.clusterSecretName" .root | quote }}
    items: [{key: cluster.secret, path: cluster.secret}]
    defaultMode: 288 # 0440: dfs refuses a secret that all users can read
{{- end -}}

{{/* Ends with the list of volumes, which the caller may continue. */}}
{{- define "dfs.podSpec" -}}
{{ include "dfs.scheduling" . }}
securityContext:
  {{- toYaml .root.Values.podSecurityContext | nindent 2 }}
volumes:
  - name: config
    configMap:
      name: {{ include "dfs.fullname" .root }}-config
  {{- include "dfs.clusterSecretVolume" . | nindent 2 }}
  - name: tmp
    emptyDir: {}
  {{- with .values.tlsSecret }}
  - name: tls
    secret:
      secretName: {{ quote . }}
      defaultMode: 288
  {{- end }}
  {{- with .usersSecret }}
  - name: users
    secret:
      secretName: {{ quote . }}
      items: [{key: credentials, path: credentials}]
      defaultMode: 288
  {{- end }}
  {{- range .values.extraVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}

{{- define "dfs.image" -}}
{{- $image := .root.Values.image -}}
image: {{ printf "%s:%s" $image.repository ($image.tag | default .root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
workingDir: /tmp
terminationMessagePolicy: FallbackToLogsOnError
resources:
  {{- toYaml .values.resources | nindent 2 }}
{{- end -}}

{{/* Takes "mounts" too, a list of further volume mounts. Ends with the list of variables, which the caller may continue. */}}
{{- define "dfs.container" -}}
{{ include "dfs.image" . }}
securityContext:
  {{- toYaml .root.Values.securityContext | nindent 2 }}
volumeMounts:
  - {name: config, mountPath: /etc/dfs/config, readOnly: true}
  - {name: cluster-secret, mountPath: /etc/dfs/secret, readOnly: true}
  - {name: tmp, mountPath: /tmp}
  {{- if .values.tlsSecret }}
  - {name: tls, mountPath: /etc/dfs/tls, readOnly: true}
  {{- end }}
  {{- if .usersSecret }}
  - {name: users, mountPath: /etc/dfs/users, readOnly: true}
  {{- end }}
  {{- range concat (.mounts | default list) (.values.extraVolumeMounts | default list) }}
  - {{ toJson . }}
  {{- end }}
env:
  - {name: DFS_CONFIG, value: /etc/dfs/config/cluster.ini}
  - {name: HOME, value: /tmp}
  {{- range .values.extraEnv }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}

{{/* Liveness never depends on other pods, so a lost quorum restarts nothing. Takes (dict "port" NAME "tls" BOOL). */}}
{{- define "dfs.livenessProbes" -}}
{{- $get := dict "path" "/-/live" "port" .port "scheme" (ternary "HTTPS" "HTTP" (not (empty .tls))) -}}
startupProbe:
  httpGet: {{ toJson $get }}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 43200 # one day, because a paused pod does not answer
livenessProbe:
  httpGet: {{ toJson $get }}
  periodSeconds: 10
  timeoutSeconds: 10
  failureThreshold: 6
{{- end -}}

{{/* The options of an HTTP server, as list items. Takes "port" too. */}}
{{- define "dfs.listenArgs" -}}
- {{ printf "--listen=%s:%d" .root.Values.network.bindAddress .port | quote }}
{{- if .values.tlsSecret }}
- --certificate=/etc/dfs/tls/tls.crt
- --private-key=/etc/dfs/tls/tls.key
{{- else }}
- --plain
{{- end }}
{{- if .usersSecret }}
- --credentials=/etc/dfs/users/credentials
{{- end }}
{{- range .values.extraArgs }}
- {{ quote . }}
{{- end }}
{{- end -}}

{{/* The Service of an HTTP server, and its Ingress if that has a host. */}}
{{- define "dfs.httpService" -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "dfs.metadata" . | nindent 2 }}
  {{- with .values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .values.service.type }}
  selector:
    {{- include "dfs.selectorLabels" . | nindent 4 }}
  ports:
    - name: {{ ternary "https" "http" (ne .values.tlsSecret "") }}
      port: {{ .values.service.port }}
      targetPort: {{ .component }}
{{- $ingress := .values.ingress | default dict }}
{{- if $ingress.host }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "dfs.metadata" . | nindent 2 }}
  {{- with $ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tlsSecret }}
  tls:
    - {hosts: [{{ quote $ingress.host }}], secretName: {{ quote . }}}
  {{- end }}
  rules:
    - host: {{ quote $ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: {{ include "dfs.name" . }}, port: {number: {{ .values.service.port }}}}
{{- end }}
{{- end -}}

{{- define "dfs.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "dfs.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "dfs.selectorLabels" . | nindent 6 }}
{{- end -}}
