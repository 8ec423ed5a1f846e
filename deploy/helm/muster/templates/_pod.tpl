{{/*
The pod template of every component. An init container writes the pod's private home directory, and the main container
runs `muster serve`.

Arguments: root, component, options (the component's values), keys (of the tokens Secret), configure (see
muster.configure), initResources, main (container fields), volumes, mounts (of both containers), and spec (further pod
fields).
*/}}
{{- define "muster.pod" -}}
{{- $values := .root.Values -}}
{{- $init := set (include "muster.configure" . | fromYaml) "resources" .initResources -}}
metadata:
  labels:
    {{- include "muster.selector" (list .root .component) | nindent 4 }}
  {{- with .options.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  enableServiceLinks: false  # a Service named muster would define MUSTER_* variables
  shareProcessNamespace: true  # the pause container reaps the orphaned children of killed ranks
  terminationGracePeriodSeconds: 45  # allows time to drain the ranks
  securityContext:
    {{- include "muster.podSecurityContext" .root | nindent 4 }}
  {{- with $values.imagePullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ quote . }}
    {{- end }}
  {{- end }}
  {{- $defaults := dict "serviceAccountName" .root.Release.Name "automountServiceAccountToken" false }}
  {{- $placement := pick .options "nodeSelector" "tolerations" "affinity" "priorityClassName" "runtimeClassName" "schedulerName" }}
  {{- mergeOverwrite $defaults (.spec | default dict) $placement | toYaml | nindent 2 }}
  initContainers:
    - {{ include "muster.container" (merge (dict "fields" $init) .) | nindent 6 | trim }}
  containers:
    - {{ include "muster.container" (merge (dict "fields" .main "ownMounts" .options.volumeMounts) .) | nindent 6 | trim }}
  volumes:
    - {name: home, emptyDir: {}}
    - {name: scratch, emptyDir: {}}
    - name: tokens
      secret:
        secretName: {{ include "muster.tokensSecret" .root | quote }}
        defaultMode: 288  # 0440
        {{- if has "oidc.secret" .keys }}
        optional: true  # that key may be absent; `muster serve` reports any other missing key
        {{- end }}
        items:
          {{- range .keys }}
          - {key: {{ . }}, path: {{ . }}}
          {{- end }}
    {{- with $values.storage.claim }}
    - {name: muster-storage, persistentVolumeClaim: {claimName: {{ quote . }}}}
    {{- end }}
    {{- with $values.storage.caConfigMap }}
    - {name: storage-ca, configMap: {name: {{ quote . }}}}
    {{- end }}
    {{- with concat (.volumes | default list) (.options.volumes | default list) }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}

{{/* A container. Arguments: those of muster.pod, fields, and ownMounts (the operator's). */}}
{{- define "muster.container" -}}
{{- $values := .root.Values -}}
{{- $home := list (dict "name" "MUSTER_HOME" "value" "/muster/home") -}}
{{- $env := list -}}
{{- /* The last definition of a variable wins, because server-side apply rejects duplicates. */ -}}
{{- range $variable := concat $home (.fields.env | default list) $values.env (.options.env | default list) -}}
  {{- $others := list -}}
  {{- range $env }}{{ if ne .name $variable.name }}{{ $others = append $others . }}{{ end }}{{ end -}}
  {{- $env = append $others $variable -}}
{{- end -}}
{{ omit .fields "env" "volumeMounts" | toYaml }}
image: {{ .options.image | default $values.image | quote }}
imagePullPolicy: {{ $values.imagePullPolicy }}
securityContext:
  {{- include "muster.securityContext" .root | nindent 2 }}
env:
  {{- toYaml $env | nindent 2 }}
volumeMounts:
  - {name: home, mountPath: /muster}
  - {name: scratch, mountPath: /tmp}
  - {{ include "muster.tokensMount" . }}
  {{- if $values.storage.claim }}
  - name: muster-storage
    mountPath: /mnt/muster-storage
    {{- with $values.storage.subPath }}
    subPath: {{ quote . }}
    {{- end }}
  {{- end }}
  {{- with concat (.mounts | default list) (.fields.volumeMounts | default list) (.ownMounts | default list) }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "muster.tokensMount" -}}
{name: tokens, mountPath: /etc/muster/secrets, readOnly: true}
{{- end }}

{{/* A container's probes, from their action. They also replace KubeRay's, which depend on Ray's dashboard agent. */}}
{{- define "muster.probes" -}}
startupProbe: { {{- . }}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
readinessProbe: { {{- . }}, periodSeconds: 5, timeoutSeconds: 5}
livenessProbe: { {{- . }}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 12}
{{- end }}

{{/* Probes and variables of a Ray worker node. KubeRay's wait-gcs-ready init container inherits the variables. */}}
{{- define "muster.rayNode" -}}
name: ray-worker
{{ include "muster.probes" "exec: {command: [pgrep, -x, raylet]}" }}
env:
  - name: MUSTER_NODE_NAME  # pod IP addresses are reused
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: MUSTER_MACHINE_NAME  # a pass of the HCCL checks outlives the pod
    valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
  - {name: RAY_AUTH_MODE, value: token}
  - {name: RAY_AUTH_TOKEN_PATH, value: /muster/home/ray.token}
{{- end }}
