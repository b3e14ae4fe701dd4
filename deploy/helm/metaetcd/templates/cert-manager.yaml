{{- include "metaetcd.fillEmptySections" . -}}
{{- if eq .Values.certificates.source "cert-manager" }}
{{- $name := include "metaetcd.name" . }}
{{- $labels := include "metaetcd.labels" (list . "certificates") }}
{{- range $authority, $signs := include "metaetcd.authorities" . | fromJson }}
{{- $ca := printf "%s-%s-authority" $name $authority }}

{{- /* A release that began with the chart's certificates keeps its CAs, so that old and new certificates trust each other. */}}
{{- $stored := lookup "v1" "Secret" $.Release.Namespace $ca }}
{{- range $role, $_ := $signs }}
  {{- $secret := lookup "v1" "Secret" $.Release.Namespace (printf "%s-%s" $name $role) }}
  {{- if and $secret.immutable (ne (dig "data" "ca.crt" "" $secret) (dig "data" "tls.crt" "" $stored)) }}
    {{- fail (printf "cert-manager must sign with the CA of %s, or it would lock out what runs: put the Secret %s back" $secret.metadata.name $ca) }}
  {{- end }}
{{- end }}
{{- if or (not $stored) (dig "metadata" "annotations" "cert-manager.io/certificate-name" "" $stored) }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $ca }}
  labels: {{- $labels | nindent 4 }}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $ca }}
  labels: {{- $labels | nindent 4 }}
spec:
  isCA: true
  commonName: metaetcd {{ $authority }}
  duration: 87600h
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  secretName: {{ $ca }}
  issuerRef: {name: {{ $ca }}}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-{{ $authority }}
  labels: {{- $labels | nindent 4 }}
spec: {ca: {secretName: {{ $ca }}}}
{{- range $role, $all := $signs }}
{{- $hosts := include "metaetcd.hosts" $all | fromJson }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $role }}
  labels: {{- $labels | nindent 4 }}
spec:
  commonName: {{ ternary "user" "metaetcd" (eq $role "user") }}
  dnsNames: {{ toJson $hosts.names }}
  {{- with $hosts.addresses }}
  ipAddresses: {{ toJson . }}
  {{- end }}
  usages: [digital signature, server auth, client auth]
  # It is renewed after two thirds of that, long before the alert for its last 30 days.
  duration: 8760h
  privateKey: {algorithm: ECDSA}
  secretName: {{ $name }}-{{ $role }}
  issuerRef: {name: {{ $name }}-{{ $authority }}}
{{- end }}
{{- end }}
{{- end }}
