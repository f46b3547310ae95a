{{- if and .Values.exports.existingClaim (not (include "dfs.isExternal" .)) -}}
{{- $mounts := list (dict "name" "exports" "mountPath" "/exports") -}}
{{- $export := dict "root" . "component" "export" "values" .Values.exports "mounts" $mounts -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "dfs.metadata" $export | nindent 2 }}
spec:
  schedule: {{ quote .Values.exports.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          {{- include "dfs.podMetadata" $export | nindent 10 }}
        spec:
          restartPolicy: Never
          {{- include "dfs.podSpec" $export | nindent 10 }}
            - name: exports
              persistentVolumeClaim:
                claimName: {{ quote .Values.exports.existingClaim }}
          containers:
            - name: export
              # One file for each day of the week.
              command: [sh, -c, 'umask 077 && exec dfs admin export --force "/exports/metadata-$(date +%a).jsonl"']
              {{- include "dfs.container" $export | nindent 14 }}
{{- end }}
