{{/* The first two render "true" or nothing. `csi` is missing after `helm upgrade --reuse-values` from an older chart. */}}
{{- define "dfs.hasCsi" -}}
{{- if dig "enabled" false (.Values.csi | default dict) }}true{{ end -}}
{{- end -}}

{{/* Whether the release is only the driver, for a cluster that runs elsewhere. */}}
{{- define "dfs.isExternal" -}}
{{- if dig "externalCluster" "masters" list (.Values.csi | default dict) }}true{{ end -}}
{{- end -}}

{{/* Renders "true" unless `lookup` finds nothing at all, as in `helm template`. It needs rights beyond the namespace. */}}
{{- define "dfs.canLookUp" -}}
{{- if lookup "v1" "Namespace" "" "kube-system" }}true{{ end -}}
{{- end -}}

{{/*
The default priority class of the masters or of the chunk servers, or nothing. Takes the arguments of _pod.tpl.

By default, a graceful node shutdown has two phases: it stops the critical pods after all others. No other class can be
critical. The writers therefore stop first. The mount service stops together with the servers, and saves what it cannot
send.

Critical pods preempt others, so only a new installation gets the class, and upgrades keep it. On GKE they need a
ResourceQuota, which a namespace's administrator may not create, so a release without the driver does not get it.
*/}}
{{- define "dfs.serverPriorityClass" -}}
{{- if include "dfs.hasCsi" .root -}}
{{- $class := "system-cluster-critical" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .root.Release.Namespace (include "dfs.name" .) -}}
{{- /* Without `lookup`, a release that generates its Secret is new, because it cannot be upgraded. */ -}}
{{- $isNew := and (not $installed) (or (include "dfs.canLookUp" .) (not .root.Values.clusterSecret.existingSecret)) -}}
{{- if or $isNew (eq $class (dig "spec" "template" "spec" "priorityClassName" "" $installed)) }}{{ $class }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* The parameter bytesPerInode of the StorageClass, or nothing. The parameters of an existing class are immutable. */}}
{{- define "dfs.bytesPerInode" -}}
{{- $name := include "dfs.fullname" . -}}
{{- $installed := lookup "storage.k8s.io/v1" "StorageClass" "" $name -}}
{{- $wanted := dig "bytesPerInode" "" .Values.csi -}}
{{- if not (kindIs "string" $wanted) -}}
{{- $wanted = toString (int64 $wanted) -}}
{{- end -}}
{{- if $installed -}}
{{- $current := dig "parameters" "bytesPerInode" "" $installed -}}
{{- if and $wanted (ne $wanted $current) -}}
{{- fail (printf "csi.bytesPerInode differs from the StorageClass, whose parameters are immutable; first run `kubectl delete storageclass %s`, which does not affect its volumes" $name) -}}
{{- end -}}
{{- $current -}}
{{- else if $wanted -}}
{{- $wanted -}}
{{- else if include "dfs.canLookUp" . -}}
16384
{{- end -}}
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
      {{- /* Otherwise the cluster autoscaler evicts this pod together with the pods whose volumes it serves. */}}
      {{- $annotations := dict "cluster-autoscaler.kubernetes.io/enable-ds-eviction" "false" }}
      annotations: {{ mergeOverwrite $annotations (.values.podAnnotations | default dict) | toJson }}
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
