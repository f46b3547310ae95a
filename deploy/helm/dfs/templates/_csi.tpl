{{/* The first two render "true" or nothing. `csi` is missing after `helm upgrade --reuse-values` from an older chart. */}}
{{- define "dfs.hasCsi" -}}
{{- if dig "enabled" false (.Values.csi | default dict) }}true{{ end -}}
{{- end -}}

{{/* Whether the release is only the driver, for a cluster that runs elsewhere. */}}
{{- define "dfs.isExternal" -}}
{{- if dig "externalCluster" "masters" list (.Values.csi | default dict) }}true{{ end -}}
{{- end -}}

{{- define "dfs.driverName" -}}
{{ include "dfs.fullname" . }}.csi
{{- end -}}

{{/* The metadata of an object that has no namespace. Takes "root", "component" and "name". */}}
{{- define "dfs.globalMetadata" -}}
{{ set (omit (include "dfs.metadata" . | fromYaml) "namespace") "name" .name | toYaml }}
{{- end -}}

{{/*
The DaemonSet of the node plugin or of the mount service, up to the end of its container, which the caller may continue.
Takes the arguments of _pod.tpl, "strategy", "args" and "hostPaths", a dict of further directories of the kubelet by name.
Every directory has its host's path in the container, because the kubelet and the other pod pass these paths.
*/}}
{{- define "dfs.csiDaemonSet" -}}
{{- $driver := include "dfs.driverName" .root -}}
{{- $kubelet := trimSuffix "/" .root.Values.csi.kubeletDirectory -}}
{{- $paths := merge (dict "state" (print "plugins/" $driver) "staging" (print "plugins/kubernetes.io/csi/" $driver)) .hostPaths -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "dfs.metadata" . | nindent 2 }}
spec:
  updateStrategy: {type: {{ .strategy }}}
  selector:
    matchLabels:
      {{- include "dfs.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "dfs.selectorLabels" . | fromYaml) .values.podLabels | toYaml | nindent 8 }}
      annotations: {{ toJson .values.podAnnotations }}
    spec:
      {{- include "dfs.scheduling" . | nindent 6 }}
      hostPID: true # a mount needs the PIDs of its callers, for their locks, groups and signals
      terminationGracePeriodSeconds: 120 # to save dirty data
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: key
          secret: {secretName: {{ include "dfs.fullname" .root }}-csi-key, defaultMode: 256, optional: true}
        {{- range $name, $path := $paths }}
        - {name: {{ $name }}, hostPath: {path: {{ printf "%s/%s" $kubelet $path | quote }}, type: DirectoryOrCreate}}
        {{- end }}
      containers:
        - name: {{ trimPrefix "csi-" .component }}
          command: [python, -X, utf8, -P, -m, dfs.csi]
          args:
            {{- range concat .args (list (printf "--state=%s/%s" $kubelet $paths.state) "--key-file=/etc/dfs/key/key") }}
            - {{ quote . }}
            {{- end }}
          {{- include "dfs.image" . | nindent 10 }}
          securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0, readOnlyRootFilesystem: true}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: key, mountPath: /etc/dfs/key, readOnly: true}
            {{- range $name, $path := $paths }}
            - name: {{ $name }}
              mountPath: {{ printf "%s/%s" $kubelet $path | quote }}
              mountPropagation: {{ ternary "Bidirectional" "None" (has $name (list "staging" "pods")) }}
            {{- end }}
{{- end -}}
