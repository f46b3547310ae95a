{{- $isExternal := include "dfs.isExternal" . -}}
{{- $name := include "dfs.fullname" . -}}
{{- if and $isExternal (not (and .Values.csi.enabled .Values.csi.externalCluster.name .Values.clusterSecret.existingSecret)) -}}
{{- fail "csi.externalCluster.masters needs csi.enabled, csi.externalCluster.name and clusterSecret.existingSecret" -}}
{{- end -}}
{{- if and $isExternal (lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-master" $name)) -}}
{{- fail "csi.externalCluster would delete the masters and chunk servers of this release; install another release" -}}
{{- end -}}
{{- if include "dfs.hasCsi" . -}}
{{- $csi := .Values.csi -}}
{{- $driver := include "dfs.driverName" . -}}
{{- $account := printf "%s-csi-controller" $name -}}
{{- $controller := dict "root" . "component" "csi-controller" "values" $csi.controller "serviceAccount" $account -}}
{{- $global := dict "root" . "component" "csi-controller" -}}
{{- $hasSnapshots := and $csi.sidecars.snapshotter (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1") -}}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  {{- include "dfs.globalMetadata" (set $global "name" $driver) | nindent 2 }}
spec:
  attachRequired: false
  fsGroupPolicy: File
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  {{- include "dfs.globalMetadata" (set $global "name" $name) | nindent 2 }}
provisioner: {{ $driver }}
allowVolumeExpansion: true
{{- with include "dfs.bytesPerInode" . }}
parameters:
  bytesPerInode: {{ quote . }}
{{- end }}
{{- if $hasSnapshots }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  {{- include "dfs.globalMetadata" (set $global "name" $name) | nindent 2 }}
driver: {{ $driver }}
deletionPolicy: Delete
{{- end }}
---
# The controller writes the access key of the nodes into this Secret.
apiVersion: v1
kind: Secret
metadata:
  {{- include "dfs.metadata" (dict "root" . "component" "csi-key") | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "dfs.metadata" $controller | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "dfs.selectorLabels" $controller | nindent 6 }}
  template:
    metadata:
      {{- include "dfs.podMetadata" $controller | nindent 6 }}
    spec:
      {{- include "dfs.scheduling" $controller | nindent 6 }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      volumes:
        {{- include "dfs.clusterSecretVolume" $controller | nindent 8 }}
        - {name: socket, emptyDir: {}}
      containers:
        - name: controller
          command: [python, -X, utf8, -P, -m, dfs.csi]
          args:
            - controller
            - --name={{ $driver }}
            - --socket=/csi/csi.sock
            - "--metrics={{ .Values.network.bindAddress }}:7431"
            - {{ printf "--root=%s" $csi.root | quote }}
            - --key-secret={{ $name }}-csi-key
            - --secret-file=/etc/dfs/secret/cluster.secret
            - {{ printf "--cluster=%s" (ternary $csi.externalCluster.name $name (not (empty $isExternal))) | quote }}
            {{- range $csi.externalCluster.masters }}
            - {{ printf "--master=%s" . | quote }}
            {{- else }}
            {{- range until (int .Values.masters.replicas) }}
            - --master={{ $name }}-master-{{ . }}.{{ $name }}-master.{{ $.Release.Namespace }}.svc.{{ $.Values.network.clusterDomain }}:7401
            {{- end }}
            {{- end }}
          {{- include "dfs.image" $controller | nindent 10 }}
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts:
            - {name: cluster-secret, mountPath: /etc/dfs/secret, readOnly: true}
            - {name: socket, mountPath: /csi}
          ports:
            - {name: metrics, containerPort: 7431}
          {{- include "dfs.livenessProbes" (dict "port" "metrics") | nindent 10 }}
          readinessProbe:
            httpGet: {path: /-/ready, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
        {{- range $sidecar, $image := $csi.sidecars }}
        {{- if and $image (or $hasSnapshots (ne $sidecar "snapshotter")) }}
        - name: {{ $sidecar }}
          image: {{ quote $image }}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            {{- if eq $sidecar "provisioner" }}
            - --extra-create-metadata # passes the claim's namespace and name
            {{- else if eq $sidecar "resizer" }}
            - --handle-volume-inuse-error=false
            {{- end }}
          securityContext: {{ toJson $.Values.securityContext }}
          resources: {requests: {cpu: 10m, memory: 32Mi}}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
        {{- end }}
{{- end }}
