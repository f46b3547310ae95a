{{- if include "dfs.hasCsi" . -}}
{{- $csi := .Values.csi -}}
{{- $driver := include "dfs.driverName" . -}}
{{- $socket := printf "--socket=%s/plugins_registry/%s.sock" (trimSuffix "/" $csi.kubeletDirectory) $driver -}}
{{- $args := list "node" (print "--name=" $driver) $socket "--node=$(NODE_NAME)" (printf "--metrics=%s:7431" .Values.network.bindAddress) -}}
{{- $paths := dict "pods" "pods" "registry" "plugins_registry" -}}
{{- $plugin := dict "root" . "component" "csi-node" -}}
{{- $account := include "dfs.name" $plugin -}}
{{- $globalMetadata := include "dfs.globalMetadata" (set $plugin "name" $account) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "dfs.metadata" $plugin | nindent 2 }}
---
# The node plugin compares PersistentVolumes that share a handle, and finds the claim of a volume to report
# the changes that were not applied as its events.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- $globalMetadata | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- $globalMetadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $account }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ quote .Release.Namespace }}}
---
{{ include "dfs.csiDaemonSet" (dict "root" . "component" "csi-node" "values" $csi.nodes "serviceAccount" $account "strategy" "RollingUpdate" "args" $args "hostPaths" $paths) }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          ports:
            - {name: metrics, containerPort: 7431}
          # It is ready when it holds every mount. A liveness probe could kill it while it is their only holder.
          readinessProbe:
            httpGet: {path: /-/ready, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
---
# OnDelete, because a mount does not survive the replacement of both pods at once.
{{ include "dfs.csiDaemonSet" (dict "root" . "component" "csi-mounts" "values" $csi.nodes "strategy" "OnDelete" "args" (list "mounts") "hostPaths" dict) }}
{{- end }}
