{{/* The percentage of each member's quota that `serve` keeps free. */}}
{{- define "metaetcd.spaceReserve" -}}
{{- $percent := 10 }}
{{- range list .Values.config .Values.serve.flags }}
  {{- $percent = dig "space-reserve" $percent . }}
{{- end }}
{{- if not (regexMatch "^([1-4]?[0-9]|50)$" (toString $percent)) }}
  {{- fail "space-reserve must be a whole number from 0 to 50" }}
{{- end }}
{{- $percent }}
{{- end }}

{{/*
Takes the root and a member's values, and raises its quota so that the reserve
comes on top: puts can use all of the quota that the values ask for.
*/}}
{{- define "metaetcd.addReserve" -}}
{{- $member := last . }}
{{- $percent := include "metaetcd.spaceReserve" (first .) | int }}
{{- $flags := $member.flags | default dict }}
{{- /* The nodes' default is 8 GiB. To etcd, 0 means 2 GiB, and a negative quota none. */}}
{{- $quota := dig "quota-backend-bytes" 8589934592 $flags }}
{{- $quota = ternary 2147483648 (int64 $quota) (eq (toString $quota) "0") }}
{{- if and $percent (gt $quota 0) }}
  {{- $raised := div (mul $quota 100) (sub 100 $percent) | add1 }}
  {{- $_ := set $member "flags" (set $flags "quota-backend-bytes" $raised) }}
{{- end }}
{{- end }}

{{/* The values of the coordinator and of each member, with their defaults and endpoints, as {"all": […]}. */}}
{{- define "metaetcd.clusters" -}}
{{- $all := list }}
{{- $names := dict }}
{{- $external := hasKey .Values.coordinator "endpoints" }}
{{- range $own := prepend .Values.members (merge (dict "name" "coordinator") .Values.coordinator) }}
  {{- $cluster := mergeOverwrite (deepCopy $.Values.etcd) (deepCopy $own) }}
  {{- if hasKey $names $own.name }}{{ fail (printf "members: %s is listed twice" $own.name) }}{{ end }}
  {{- $_ := set $names $own.name true }}
  {{- if ne $external (hasKey $own "endpoints") }}{{ fail "give endpoints for the coordinator and every member, or for none" }}{{ end }}
  {{- if not $external }}
    {{- $endpoints := list }}
    {{- range until (int $cluster.servers) }}
      {{- $endpoints = append $endpoints (printf "https://%s-%s-%d.%s:2379" (include "metaetcd.name" $) $own.name . (include "metaetcd.etcdDomain" $)) }}
    {{- end }}
    {{- $_ = set $cluster "endpoints" $endpoints }}
    {{- if ne $own.name "coordinator" }}{{ include "metaetcd.addReserve" (list $ $cluster) }}{{ end }}
  {{- end }}
  {{- $all = append $all $cluster }}
{{- end }}
{{- range .Values.placement }}
  {{- range .members }}
    {{- if not (hasKey $names .) }}{{ fail (printf "placement: %s is not among the members" .) }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson (dict "all" $all) }}
{{- end }}

{{/* The layout that the values ask for. */}}
{{- define "metaetcd.wanted" -}}
{{- $members := list }}
{{- range rest (include "metaetcd.clusters" . | fromJson).all }}
  {{- if not .spare }}{{ $members = append $members (pick . "name" "endpoints") }}{{ end }}
{{- end }}
{{- if not $members }}{{ fail "members: all are spares" }}{{ end }}
{{- $layout := dict "members" $members "segments" .Values.segments }}
{{- with .Values.placement }}{{ $_ := set $layout "placement" . }}{{ end }}
{{- toJson $layout }}
{{- end }}

{{/*
The layout that processes start with: that of the first install. A meta cluster
accepts its first file after any move, but not one with a layout that it has
never had. Once all those members are gone, the wanted layout takes its place.
*/}}
{{- define "metaetcd.founded" -}}
{{- $layout := include "metaetcd.wanted" . | fromJson }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (include "metaetcd.name" .) }}
  {{- $first := get .data "founded.json" | fromJson }}
  {{- range $member := $first.members }}
    {{- range (include "metaetcd.clusters" $ | fromJson).all }}
      {{- if eq .name $member.name }}
        {{- $_ := set $member "endpoints" .endpoints }}
        {{- $layout = $first }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- toJson $layout }}
{{- end }}

{{/* The keys of the file from which the nodes derive the members' limits, whichever value sets them. */}}
{{- define "metaetcd.limits" -}}
{{- $flags := .Values.serve.flags }}
{{- $limits := merge (pick $flags "member-max-txn-ops") (pick .Values.config "member-max-txn-ops") }}
{{- with pick $flags "max-request-bytes" }}{{ $_ := set $limits "serve" . }}{{ end }}
{{- toJson $limits }}
{{- end }}

{{/* The keys of the file with which processes log in to external etcd clusters. */}}
{{- define "metaetcd.login" -}}
{{- $login := .Values.login }}
{{- $keys := dict }}
{{- if or $login.user $login.secret }}
  {{- if or (not $login.user) (not $login.secret) (contains ":" ($login.user | default "")) }}
    {{- fail "login: give a name without a colon as user, and the Secret with its password as secret" }}
  {{- end }}
  {{- if not (hasKey .Values.coordinator "endpoints") }}{{ fail "login: only external etcd clusters have passwords" }}{{ end }}
  {{- $keys = dict "user" $login.user "password-file" "/pki/login/password" }}
{{- end }}
{{- toJson $keys }}
{{- end }}

{{/* Takes the root and a layout, and renders a configuration file. Clusters that the layout lacks are its spares. */}}
{{- define "metaetcd.file" -}}
{{- $root := first . }}
{{- $file := merge (last . | fromJson) (include "metaetcd.limits" $root | fromJson) (deepCopy $root.Values.config) }}
{{- $_ := merge $file (dict "cacert" "/pki/clusters/ca.crt" "cert" "/pki/clusters/tls.crt" "key" "/pki/clusters/tls.key") }}
{{- $_ = merge $file (include "metaetcd.login" $root | fromJson) }}
{{- range $cluster := (include "metaetcd.clusters" $root | fromJson).all }}
  {{- $entry := pick $cluster "name" "endpoints" }}
  {{- $listed := eq $cluster.name "coordinator" }}
  {{- if $listed }}{{ $_ = set $file "coordinator" (unset $entry "name") }}{{ end }}
  {{- range $file.members }}
    {{- if eq .name $cluster.name }}{{ $entry = . }}{{ $listed = true }}{{ end }}
  {{- end }}
  {{- if not $listed }}{{ $_ = set $file "spares" (append ($file.spares | default list) $entry) }}{{ end }}
  {{- with $cluster.flags }}{{ $_ = set $entry "etcd-flags" . }}{{ end }}
{{- end }}
{{- toYaml $file }}
{{- end }}

{{/* Changes with either file, so that a command in a pod never reads an outdated one. */}}
{{- define "metaetcd.checksum" -}}
{{ include (print .Template.BasePath "/config.yaml") . | sha256sum }}
{{- end }}
