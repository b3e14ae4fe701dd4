{{/* Takes the root, and clusters, serve or user. Renders the name of the Secret that pods mount. */}}
{{- define "metaetcd.secret" -}}
{{- $root := first . }}
{{- $role := last . }}
{{- with get $root.Values.certificates.secrets $role }}
  {{- . }}
{{- else }}
  {{- if and (eq $role "serve") (eq $root.Values.certificates.source "chart") }}
    {{- include "metaetcd.serveSecret" $root }}
  {{- else }}
    {{- printf "%s-%s" (include "metaetcd.name" $root) $role }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
The chart's Secrets are immutable, so each list of further hosts has its own.
Release 0.5 used the plain name for any list. That Secret stays in use while it
names all hosts, and the CA is not there to sign another.
*/}}
{{- define "metaetcd.serveSecret" -}}
{{- $name := include "metaetcd.name" . }}
{{- $secret := printf "%s-serve" $name }}
{{- with $hosts := .Values.certificates.hosts }}
  {{- $plain := lookup "v1" "Secret" $.Release.Namespace $secret }}
  {{- $own := printf "%s-%s" $secret ($hosts | uniq | sortAlpha | toJson | sha256sum | trunc 8) }}
  {{- $available := or (lookup "v1" "Secret" $.Release.Namespace $own) (lookup "v1" "Secret" $.Release.Namespace (printf "%s-users-authority" $name)) }}
  {{- if or $available (not $plain) (include "metaetcd.lacks" (list $plain $hosts)) }}
    {{- $secret = $own }}
  {{- end }}
{{- end }}
{{- $secret }}
{{- end }}

{{/* Takes a Secret and DNS names. Renders those that its certificate lacks. DER stores each name after its length. */}}
{{- define "metaetcd.lacks" -}}
{{- $pem := get (first .).data "tls.crt" | b64dec }}
{{- $der := index (splitList "-----" $pem) 2 | nospace | b64dec }}
{{- range last . }}
  {{- if not (contains (printf "%c%s" (len .) .) $der) }} {{ . }}{{ end }}
{{- end }}
{{- end }}

{{/* Takes hosts, and renders them as {"names": […], "addresses": […]}. */}}
{{- define "metaetcd.hosts" -}}
{{- $names := list }}
{{- $addresses := list }}
{{- range . }}
  {{- if regexMatch "^[0-9.]+$|:" . }}
    {{- $addresses = append $addresses . }}
  {{- else }}
    {{- $names = append $names . }}
  {{- end }}
{{- end }}
{{- toJson (dict "names" $names "addresses" $addresses) }}
{{- end }}

{{/*
The CAs that the release needs, each with the hosts of the certificates
that it signs. There are two, because peers accept any certificate of the
clusters' authority.
*/}}
{{- define "metaetcd.authorities" -}}
{{- $own := .Values.certificates.secrets }}
{{- if and (eq .Values.certificates.source "secrets") (not (and $own.clusters $own.serve $own.user)) }}
  {{- fail "certificates.secrets: name clusters, serve and user" }}
{{- else if ne (empty $own.serve) (empty $own.user) }}
  {{- fail "certificates.secrets: serve and user need the same CA, so name both" }}
{{- else if and .Values.coordinator.endpoints (not $own.clusters) }}
  {{- fail "certificates.secrets.clusters: name the Secret with the client certificate for your etcds" }}
{{- end }}
{{- $authorities := dict }}
{{- if not $own.clusters }}
  {{- $_ := set $authorities "clusters" (dict "clusters" (list (printf "*.%s" (include "metaetcd.etcdDomain" .)))) }}
{{- end }}
{{- if not $own.serve }}
  {{- $host := include "metaetcd.serveHost" . }}
  {{- $hosts := list (include "metaetcd.name" .) (trimSuffix ".svc" $host) $host (printf "%s.%s" $host .Values.clusterDomain) "localhost" }}
  {{- $_ := set $authorities "users" (dict "serve" (concat $hosts .Values.certificates.hosts) "user" list) }}
{{- end }}
{{- toJson $authorities }}
{{- end }}

{{/* Takes the root, a name and the data. */}}
{{- define "metaetcd.tlsSecret" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ index . 1 }}
  labels: {{- include "metaetcd.labels" (list (first .) "certificates") | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
type: kubernetes.io/tls
# A tool that renders the chart without reading the cluster gets new certificates each time. They must not be applied.
immutable: true
data: {{ toJson (last .) }}
{{- end }}
