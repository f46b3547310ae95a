{{/* The anonymous access of `s3.buckets`, as the variables of the init container `policies`, or nothing if the release
has never set a policy. Each public bucket has an access key that its policy acts as, so revoking the key ends the access
that the chart granted, and leaves a policy that a user has set. */}}
{{- define "dfs.policies" -}}
{{- $read := dict "objects" (list "s3:GetObject") "bucket" (list "s3:GetBucketLocation" "s3:ListBucket") -}}
{{- $write := dict "objects" (list "s3:PutObject" "s3:DeleteObject" "s3:AbortMultipartUpload" "s3:ListMultipartUploadParts") "bucket" (list "s3:GetBucketLocation" "s3:ListBucketMultipartUploads") -}}
{{- $grants := dict "download" (list $read) "upload" (list $write) "public" (list $read $write) -}}
{{- $private := list }}{{ $keys := dict }}{{ $directories := dict -}}
{{- range .Values.s3.buckets }}{{ if kindIs "map" . -}}
  {{- $path := printf "%s/%s" $.Values.s3.root .name | clean -}}
  {{- if or (has .name $private) (hasKey $directories $path) }}{{ fail (printf "s3.buckets has two policies for %s" .name) }}{{ end -}}
  {{- $statements := list }}{{ $arn := print "arn:aws:s3:::" .name -}}
  {{- range get $grants (.policy | default "none") | default list -}}
    {{- $statements = append $statements (dict "Effect" "Allow" "Principal" "*" "Action" .objects "Resource" (print $arn "/*")) -}}
    {{- $statements = append $statements (dict "Effect" "Allow" "Principal" "*" "Action" .bucket "Resource" $arn) -}}
  {{- end -}}
  {{- if $statements -}}
    {{- $key := printf "chart-policy.%s.%s" (trunc 40 .name) (sha256sum $path | trunc 8) -}}
    {{- $_ := set $keys $key (dict "path" $path "rights" "read,list,write" "status" "active") -}}
    {{- $_ := set $directories $path (dict "policy" (dict "key" $key "document" (dict "Version" "2012-10-17" "Statement" $statements))) -}}
  {{- else }}{{ $private = append $private .name }}{{ end -}}
{{- end }}{{ end -}}
{{- if or $private $keys (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-s3-policies" (include "dfs.fullname" .))) -}}
ROOT: {{ quote .Values.s3.root }}
PRIVATE_BUCKETS: {{ join " " $private | quote }}
KEYS: {{ keys $keys | sortAlpha | join "\n" | quote }}
SETTINGS: {{ dict "format" 1 "keys" $keys "directories" $directories | toJson | quote }}
{{- end -}}
{{- end -}}
