{{/*
Takes the root, and gives each empty section of the values its defaults. Every
template calls it first. YAML reads a section without entries as null, for which
Helm removes the defaults. files/defaults.yaml is a link to values.yaml, which
a template cannot read.
*/}}
{{- define "metaetcd.fillEmptySections" -}}
{{- include "metaetcd.fill" (list .Values (.Files.Get "files/defaults.yaml" | fromYaml)) }}
{{- end }}

{{/*
Takes values and their defaults. Two kinds of null keep their meaning: `resources`
then has no requests, and a section of `coordinator` is that of `etcd`.
*/}}
{{- define "metaetcd.fill" -}}
{{- $values := first . }}
{{- range $key, $default := omit (last .) "resources" }}
  {{- $isSection := has (kindOf $default) (list "map" "slice") }}
  {{- if and $isSection (kindIs "invalid" (index $values $key)) }}
    {{- $_ := set $values $key $default }}
  {{- else if and (kindIs "map" $default) (ne $key "coordinator") }}
    {{- include "metaetcd.fill" (list (index $values $key) $default) }}
  {{- end }}
{{- end }}
{{- end }}
