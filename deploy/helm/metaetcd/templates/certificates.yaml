{{- $name := include "metaetcd.name" . }}
{{- $own := .Values.certificates.secrets }}
{{- $source := .Values.certificates.source }}
{{- $labels := include "metaetcd.labels" (list . "certificates") }}
{{- $host := include "metaetcd.serveHost" . }}
{{- $serveHosts := concat (list $name (trimSuffix ".svc" $host) $host (printf "%s.%s" $host .Values.clusterDomain) "localhost") .Values.certificates.hosts }}

{{- if and (eq $source "secrets") (not (and $own.clusters $own.serve $own.user)) }}
  {{- fail "certificates.secrets: name clusters, serve and user" }}
{{- else if ne (empty $own.serve) (empty $own.user) }}
  {{- fail "certificates.secrets: serve and user need the same authority, so name both" }}
{{- else if and .Values.coordinator.endpoints (not $own.clusters) }}
  {{- fail "certificates.secrets.clusters: name the Secret with the client certificate for your etcds" }}
{{- end }}

{{- /* The authorities that are needed, and what each signs. Peers accept any certificate of the clusters' authority. */}}
{{- $authorities := dict }}
{{- if not $own.clusters }}
  {{- $_ := set $authorities "clusters" (dict "clusters" (list (printf "*.%s" (include "metaetcd.etcdDomain" .)))) }}
{{- end }}
{{- if not $own.serve }}
  {{- $_ := set $authorities "users" (dict "serve" $serveHosts "user" list) }}
{{- end }}

{{- range $authority, $signs := $authorities }}
{{- $ca := printf "%s-%s-authority" $name $authority }}
{{- if eq $source "chart" }}
  {{- $secrets := dict }}
  {{- range $role, $_ := $signs }}
    {{- with lookup "v1" "Secret" $.Release.Namespace (printf "%s-%s" $name $role) }}{{ $_ = set $secrets .metadata.name .data }}{{ end }}
  {{- end }}
  {{- if eq (len $secrets) (len $signs) }}
    {{- with lookup "v1" "Secret" $.Release.Namespace $ca }}{{ $_ := set $secrets $ca .data }}{{ end }}
  {{- else if or $secrets $.Release.IsUpgrade }}
    {{- fail (printf "a Secret of the %s' certificates is missing, and a new authority would lock out what runs: restore it, or name your own in certificates.secrets. A dry run needs --dry-run=server" $authority) }}
  {{- else }}
    {{- $signer := genCA (printf "metaetcd %s" $authority) 3650 }}
    {{- $_ := set $secrets $ca (dict "tls.crt" (b64enc $signer.Cert) "tls.key" (b64enc $signer.Key)) }}
    {{- range $role, $hosts := $signs }}
      {{- $pair := genSignedCert (ternary "user" "metaetcd" (eq $role "user")) nil $hosts 3650 $signer }}
      {{- $_ = set $secrets (printf "%s-%s" $name $role) (dict "ca.crt" (b64enc $signer.Cert) "tls.crt" (b64enc $pair.Cert) "tls.key" (b64enc $pair.Key)) }}
    {{- end }}
  {{- end }}
  {{- range $secret, $data := $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
type: kubernetes.io/tls
# A tool that renders the chart without reading the cluster gets new certificates each time. They must not be applied.
immutable: true
data: {{ toJson $data }}
  {{- end }}
{{- else }}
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
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-{{ $authority }}
  labels: {{- $labels | nindent 4 }}
spec: {ca: {secretName: {{ $ca }}}}
  {{- range $role, $hosts := $signs }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $role }}
  labels: {{- $labels | nindent 4 }}
spec:
  commonName: {{ ternary "user" "metaetcd" (eq $role "user") }}
  dnsNames: {{ toJson $hosts }}
  usages: [digital signature, server auth, client auth]
  # It is renewed after two thirds of that, long before the alert for its last 30 days.
  duration: 8760h
  privateKey: {algorithm: ECDSA}
  secretName: {{ $name }}-{{ $role }}
  issuerRef: {name: {{ $name }}-{{ $authority }}}
  {{- end }}
{{- end }}
{{- end }}
