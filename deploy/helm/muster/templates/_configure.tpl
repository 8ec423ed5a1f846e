{{/*
The init container that writes a pod's settings. It retries, because KubeRay replaces a failed pod at once, and its log
with it.

Arguments: root, and configure (the component's further `args` and `env`).
*/}}
{{- define "muster.configure" -}}
{{- $values := .root.Values -}}
{{- $storage := $values.storage -}}
name: configure
command:
  - sh
  - -c
  - |
    {{- with $storage.claim }}
    until test -w /mnt/muster-storage; do
      echo "storage.claim {{ . }} is not writable; make user $(id -u) its owner, or change podSecurityContext" >&2
      sleep 10
    done
    # A mount below the home directory would make root the owner of that directory.
    mkdir -p "$MUSTER_HOME" && ln -sfn /mnt/muster-storage "$MUSTER_HOME/storage" || exit
    {{- end }}
    until muster configure "$@"; do sleep 10; done
  - configure
  - --force  # other pods of the installation are running
  - --secrets=/etc/muster/secrets
  - --ray={{ .root.Release.Name }}-head-svc:6379
  - --local=/tmp
  {{- range concat .configure.args (include "muster.storageOptions" $storage | fromYamlArray) }}
  - {{ quote . }}
  {{- end }}
  {{- if include "muster.isIsolated" .root }}
  {{- range prepend (($values.isolation).options | default list) "--isolation=teams" }}
  - {{ quote . }}
  {{- end }}
  {{- end }}
  {{- with $values.hub }}
  - {{ printf "--hub=%s" . | quote }}
  {{- end }}
env:
  {{- range .configure.env }}
  - {{ toJson . }}
  {{- end }}
  {{- if and $storage.url (not $storage.instanceCredentials) }}
  {{- range list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" }}
  - name: {{ . }}
    valueFrom:
      secretKeyRef: {name: {{ quote $storage.secret }}, key: {{ . }}}
  {{- end }}
  {{- end }}
{{- if $storage.caConfigMap }}
volumeMounts:
  - {name: storage-ca, mountPath: /etc/muster/storage, readOnly: true}
{{- end }}
{{- end }}

{{/* The S3 options of `muster configure`, from the storage values. */}}
{{- define "muster.storageOptions" -}}
{{- if .url }}
- {{ printf "--storage=%s" .url | quote }}
- {{ printf "--storage-region=%s" .region | quote }}
{{- with .endpoint }}
- {{ printf "--storage-endpoint=%s" . | quote }}
{{- end }}
{{- if .virtualHosted }}
- --storage-virtual-hosted
{{- end }}
{{- if .instanceCredentials }}
- --storage-instance-credentials
{{- end }}
{{- if .caConfigMap }}
- --storage-ca=/etc/muster/storage/ca.crt
{{- end }}
{{- end }}
{{- end }}
