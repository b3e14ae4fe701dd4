{{/* Takes the values `storage`. */}}
{{- define "metaetcd.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ .size }}}}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* Takes the root. The volume is for a pod whose temporary files grow with the data. */}}
{{- define "metaetcd.tempVolume" -}}
{{- if .Values.tempStorage.size -}}
- name: tmp
  ephemeral:
    volumeClaimTemplate:
      spec: {{- include "metaetcd.claim" .Values.tempStorage | nindent 8 }}
{{- else -}}
- {name: tmp, emptyDir: {}}
{{- end }}
{{- end }}

{{/* Takes a size. The API server rewrites 2048Mi as 2Gi, so sizes are compared as numbers. */}}
{{- define "metaetcd.bytes" -}}
{{- $bytes := regexFind "^[0-9]+" . | int64 }}
{{- $base := ternary 1024 1000 (hasSuffix "i" .) }}
{{- $powers := dict "K" 1 "k" 1 "M" 2 "G" 3 "T" 4 "P" 5 }}
{{- range until (get $powers (regexFind "[KkMGTP]" .) | int) }}
  {{- $bytes = mul $bytes $base }}
{{- end }}
{{- $bytes }}
{{- end }}

{{/*
Takes the root and a cluster. Fails for a change that would cost the quorum, or
that Kubernetes would refuse only after Helm has applied the rest.
*/}}
{{- define "metaetcd.checkCluster" -}}
{{- $root := first . }}
{{- $cluster := last . }}
{{- $namespace := $root.Release.Namespace }}
{{- $name := printf "%s-%s" (include "metaetcd.name" $root) $cluster.name }}
{{- $set := lookup "apps/v1" "StatefulSet" $namespace $name }}

{{- /* The claims outlast the StatefulSet, and so tell a new release how many servers there were. */}}
{{- $next := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name (int $cluster.servers)) }}
{{- if or (gt (dig "spec" "replicas" 0 $set | int) (int $cluster.servers)) (eq (dig "status" "phase" "" $next) "Bound") }}
  {{- fail (printf "%s has more than %d servers, and fewer could lose their quorum: move its keys to a new member instead" $cluster.name (int $cluster.servers)) }}
{{- end }}

{{- if $set }}
  {{- $inMemory := and (eq $cluster.name "coordinator") (not $cluster.volume) }}
  {{- if ne $inMemory (empty $set.spec.volumeClaimTemplates) }}
    {{- fail (printf "coordinator.volume cannot change while the StatefulSet %s exists: see docs/kubernetes/helm.md" $name) }}
  {{- end }}
  {{- range $set.spec.volumeClaimTemplates }}
    {{- $size := .spec.resources.requests.storage }}
    {{- $class := .spec.storageClassName | default "" }}
    {{- $sameSize := eq (include "metaetcd.bytes" $size) (include "metaetcd.bytes" $cluster.storage.size) }}
    {{- if not (and $sameSize (eq $class $cluster.storage.className)) }}
      {{- fail (printf "storage cannot change while the StatefulSet %s exists, which has the size %s and the class %q: see docs/kubernetes/helm.md" $name $size $class) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes the root. Fails unless the backup's claim, if it exists, is as the values say. */}}
{{- define "metaetcd.checkBackupClaim" -}}
{{- $wanted := .Values.backup.storage }}
{{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "%s-backup" (include "metaetcd.name" .)) }}
  {{- $size := .spec.resources.requests.storage }}
  {{- if ne (include "metaetcd.bytes" $size) (include "metaetcd.bytes" $wanted.size) }}
    {{- fail (printf "backup.storage.size: the claim %s has %s; resize it first, as docs/kubernetes/helm.md says" .metadata.name $size) }}
  {{- end }}
  {{- if and $wanted.className (ne $wanted.className (.spec.storageClassName | default "")) }}
    {{- fail (printf "backup.storage.className cannot change while the claim %s exists" .metadata.name) }}
  {{- end }}
{{- end }}
{{- end }}
