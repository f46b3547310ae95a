{{/*
The objects of the masters or of the chunk servers. The component is also the dfs command.
Takes the arguments of _pod.tpl, and "ports", a dict of port numbers by name.
*/}}
{{- define "dfs.nodes" -}}
{{- include "dfs.checkScaleDown" . -}}
{{- if not (hasKey .values "priorityClassName") -}}
{{- $_ := set . "values" (set (deepCopy .values) "priorityClassName" (include "dfs.serverPriorityClass" .)) -}}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "dfs.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # nodes must reach each other to become ready
  selector:
    {{- include "dfs.selectorLabels" . | nindent 4 }}
  ports:
    {{- range $name, $port := .ports }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
---
{{ include "dfs.disruptionBudget" . }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "dfs.metadata" . | nindent 2 }}
spec:
  serviceName: {{ include "dfs.name" . }}
  replicas: {{ .values.replicas }}
  podManagementPolicy: Parallel # no master is ready without the others; updates still replace one pod at a time
  selector:
    matchLabels:
      {{- include "dfs.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      {{- include "dfs.podMetadata" . | nindent 6 }}
    spec:
      {{- include "dfs.podSpec" . | nindent 6 }}
      containers:
        - name: {{ .component }}
          command:
            - sh
            - -c
            - |
              trap 'exit 0' TERM
              paused="${DFS_CONFIG%/*}/$POD_NAME.paused"
              if [ -e "$paused" ]; then echo "$POD_NAME is listed in the value 'paused'; waiting" >&2; fi
              while [ -e "$paused" ]; do sleep 1; done
              {{- if eq .component "chunk" }}
              exec dfs chunk --name "$POD_NAME" --rack "$(printf %.64s "$RACK")"
              {{- else }}
              exec dfs master --name "$POD_NAME"
              {{- end }}
          {{- include "dfs.container" (set . "mounts" (list (dict "name" "data" "mountPath" "/data"))) | nindent 10 }}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- with .values.rackFieldPath }}
            - name: RACK
              valueFrom: {fieldRef: {fieldPath: {{ quote . }}}}
            {{- end }}
          ports:
            {{- range $name, $port := .ports }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
          {{- include "dfs.livenessProbes" (dict "port" "metrics") | nindent 10 }}
          readinessProbe:
            httpGet: {path: /-/ready, port: metrics}
            # dfs caches a name for another 5 seconds. Unlike minReadySeconds, this delay also applies to evictions.
            initialDelaySeconds: {{ add .root.Values.network.dnsCacheSeconds 5 }}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .values.persistence.storageClass }}
        storageClassName: {{ ternary "" . (eq . "-") | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .values.persistence.size | quote }}
{{- end -}}

{{/* Fails if an upgrade would delete a pod that may hold the last replica of a chunk, or a vote that the quorum needs. */}}
{{- define "dfs.checkScaleDown" -}}
{{- $name := include "dfs.name" . -}}
{{- $running := lookup "apps/v1" "StatefulSet" .root.Release.Namespace $name | dig "spec" "replicas" 0 -}}
{{- $command := ternary "decommission --wait" "remove-master" (eq .component "chunk") -}}
{{- range untilStep (int .values.replicas) (int $running) 1 -}}
{{- $pod := printf "%s-%d" $name . -}}
{{- if not (has $pod $.root.Values.decommissioned) -}}
{{- fail (printf "this upgrade would delete the pod %s; first run `dfs admin %s %s`, then list the pod in the value decommissioned" $pod $command $pod) -}}
{{- end -}}
{{- end -}}
{{- end -}}
