{{/* The prefix of all names. It leaves room for a member's name and a StatefulSet's suffixes. */}}
{{- define "metaetcd.name" -}}
{{- $name := ternary .Release.Name (printf "%s-metaetcd" .Release.Name) (contains "metaetcd" .Release.Name) }}
{{- if gt (len $name) 35 }}{{ fail (printf "the name %s has more than 35 characters: choose a shorter release name" $name) }}{{ end }}
{{- $name }}
{{- end }}

{{/* Takes the root and a component. Selectors and claims cannot change, so no label has a version. */}}
{{- define "metaetcd.labels" -}}
app.kubernetes.io/name: metaetcd
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "metaetcd.serveHost" -}}
{{ include "metaetcd.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* All etcd servers share one domain, so that one certificate covers members that are added later. */}}
{{- define "metaetcd.etcdDomain" -}}
{{ include "metaetcd.name" . }}-etcd.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Not empty while the release imports, and so runs neither `serve` nor the backup. */}}
{{- define "metaetcd.importing" -}}
{{ .Values.import.from | default "" }}
{{- end }}

{{/* Takes the root and the values of a component. */}}
{{- define "metaetcd.pod" -}}
{{- $values := last . -}}
automountServiceAccountToken: false
{{- /* Variables such as METAETCD_PORT would be taken for flags. */}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- $fixed := (first .).Values.fixedUser | toString }}
  {{- if eq $fixed "auto" }}
    {{- $fixed = (first .).Capabilities.APIVersions.Has "security.openshift.io/v1" | not | toString }}
  {{- end }}
  {{- if ne $fixed "false" }}
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- with get $values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a quantity of memory, such as 1.5Gi. */}}
{{- define "metaetcd.memoryBytes" -}}
{{- $unit := regexFind "[kKMGTP]i?$" (toString .) }}
{{- mulf (toString . | trimSuffix $unit) (include "metaetcd.bytes" (print "1" $unit)) | int64 }}
{{- end }}

{{/*
Takes the root, a default for the memory request or "", and the component's values.
Kubernetes rejects a request above the limit, so a lower limit replaces the default.
*/}}
{{- define "metaetcd.container" -}}
{{- $root := first . }}
{{- $request := index . 1 }}
{{- $resources := (last .).resources | default dict | deepCopy }}
{{- if and $request $resources.requests (not (hasKey $resources.requests "memory")) }}
  {{- $limit := ($resources.limits).memory | default $request }}
  {{- $lower := lt (include "metaetcd.memoryBytes" $limit | int64) (include "metaetcd.memoryBytes" $request | int64) }}
  {{- $_ := set $resources.requests "memory" (ternary $limit $request $lower) }}
{{- end -}}
image: {{ printf "%s:%s" $root.Values.image.repository ($root.Values.image.tag | default $root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
resources: {{ toJson $resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "metaetcd.probes" -}}
livenessProbe:
  httpGet: {port: metrics, path: /livez}
  timeoutSeconds: 15
  failureThreshold: 8
readinessProbe:
  httpGet: {port: metrics, path: /readyz}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 5
{{- end }}

{{/* What every process needs to reach the clusters. */}}
{{- define "metaetcd.mounts" -}}
- {name: config, mountPath: /etc/metaetcd, readOnly: true}
- {name: clusters, mountPath: /pki/clusters, readOnly: true}
{{- if .Values.login.secret }}
- {name: login, mountPath: /pki/login, readOnly: true}
{{- end }}
{{- end }}

{{- define "metaetcd.volumes" -}}
- {name: config, configMap: {name: {{ include "metaetcd.name" . }}}}
- {name: clusters, secret: {secretName: {{ include "metaetcd.secret" (list . "clusters") | quote }}, defaultMode: 288}}
{{- with .Values.login.secret }}
- {name: login, secret: {secretName: {{ quote . }}, defaultMode: 288}}
{{- end }}
{{- end }}

{{/* Renders a map as arguments. JSON keeps large numbers whole. */}}
{{- define "metaetcd.flags" -}}
{{- range $name, $value := . }}
{{- /* The schema's error would quote the password. */}}
{{- if and (eq $name "user") (contains ":" (toString $value)) }}
  {{- fail "flags: user has a password, which the pod's arguments would show: set login.user and login.secret" }}
{{- end }}
- {{ printf "--%s=%s" $name (ternary (toString $value) (toJson $value) (kindIs "string" $value)) | quote }}
{{- end }}
{{- end }}

{{/* Takes the values of the backup or the import, and renders their container's variables. */}}
{{- define "metaetcd.environment" -}}
env:
  - {name: METAETCD_CONFIG, value: /etc/metaetcd/metaetcd.yaml}
  {{- if .caSecret }}
  - {name: AWS_CA_BUNDLE, value: /pki/s3/ca.crt}
  {{- end }}
  {{- range .env }}
  - {{ toJson . }}
  {{- end }}
{{- with .envSecret }}
envFrom: [{secretRef: {name: {{ quote . }}}}]
{{- end }}
{{- end }}
