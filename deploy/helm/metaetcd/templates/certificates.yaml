{{- include "metaetcd.fillEmptySections" . -}}
{{- $authorities := include "metaetcd.authorities" . | fromJson }}
{{- if eq .Values.certificates.source "chart" }}
{{- $name := include "metaetcd.name" . }}
{{- range $authority, $signs := $authorities }}
  {{- $ca := printf "%s-%s-authority" $name $authority }}
  {{- $missing := dict }}
  {{- $trusted := "" }}
  {{- range $role, $hosts := $signs }}
    {{- $secret := include "metaetcd.secret" (list $ $role) }}
    {{- with lookup "v1" "Secret" $.Release.Namespace $secret }}
      {{- if and (eq $role "clusters") (include "metaetcd.lacks" (list . $hosts)) }}
        {{- fail (printf "clusterDomain cannot change: the Secret %s is not for %s" $secret (first $hosts)) }}
      {{- end }}
      {{- $trusted = get .data "ca.crt" }}
      {{- include "metaetcd.tlsSecret" (list $ $secret .data) }}
    {{- else }}
      {{- $_ := set $missing $role $secret }}
    {{- end }}
  {{- end }}

  {{- if $missing }}
    {{- /* Helm stores all that a revision renders, so only the revision that creates a CA renders its key. */}}
    {{- $signer := "" }}
    {{- $stored := lookup "v1" "Secret" $.Release.Namespace $ca }}
    {{- if $stored }}
      {{- if and $trusted (ne $trusted (get $stored.data "tls.crt")) }}
        {{- fail (printf "the Secret %s is not the CA of the %s' certificates: put the right one back" $ca $authority) }}
      {{- end }}
      {{- $signer = buildCustomCert (get $stored.data "tls.crt") (get $stored.data "tls.key") }}
    {{- else if or $trusted $.Release.IsUpgrade }}
      {{- fail (printf (print
        "the certificate %s must be issued, and a new CA would lock out what runs: put the Secret %s back, "
        "or name your own in certificates.secrets. A dry run needs --dry-run=server") (values $missing | sortAlpha | join " and ") $ca) }}
    {{- else }}
      {{- $signer = genCA (printf "metaetcd %s" $authority) 3650 }}
      {{- include "metaetcd.tlsSecret" (list $ $ca (dict "tls.crt" (b64enc $signer.Cert) "tls.key" (b64enc $signer.Key))) }}
    {{- end }}
    {{- range $role, $secret := $missing }}
      {{- $hosts := include "metaetcd.hosts" (get $signs $role) | fromJson }}
      {{- $pair := genSignedCert (ternary "user" "metaetcd" (eq $role "user")) $hosts.addresses $hosts.names 3650 $signer }}
      {{- $data := dict "ca.crt" (b64enc $signer.Cert) "tls.crt" (b64enc $pair.Cert) "tls.key" (b64enc $pair.Key) }}
      {{- include "metaetcd.tlsSecret" (list $ $secret $data) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
