{{/* "true" if teams are isolated. With mode auto, an upgrade keeps what the RayCluster has. */}}
{{- define "muster.isIsolated" -}}
{{- $mode := (.Values.isolation).mode | default "auto" -}}
{{- if and (eq $mode "auto") .Release.IsUpgrade -}}
  {{- $cluster := lookup "ray.io/v1" "RayCluster" .Release.Namespace .Release.Name -}}
  {{- if not $cluster -}}
    {{- fail "isolation.mode is auto, but the release's RayCluster cannot be read; set it to teams or \"off\"" -}}
  {{- end -}}
  {{- if contains "--isolation=teams" (toJson $cluster.spec) }}true{{ end -}}
{{- else if ne $mode "off" }}true{{ end -}}
{{- end }}

{{/* All pods become root, because they share the storage's files. */}}
{{- define "muster.podSecurityContext" -}}
{{- $context := deepCopy .Values.podSecurityContext -}}
{{- if include "muster.isIsolated" . -}}
  {{- $_ := set (set $context "runAsNonRoot" false) "runAsUser" 0 -}}
{{- end -}}
{{ toYaml $context }}
{{- end }}

{{- define "muster.securityContext" -}}
{{- $context := deepCopy .Values.securityContext -}}
{{- if include "muster.isIsolated" . -}}
  {{- $needed := list "CHOWN" "DAC_OVERRIDE" "FOWNER" "KILL" "SETGID" "SETUID" -}}
  {{- $added := concat $needed (dig "capabilities" "add" list $context) | uniq -}}
  {{- $context = mergeOverwrite $context (dict "capabilities" (dict "add" $added)) -}}
{{- end -}}
{{ toYaml $context }}
{{- end }}
