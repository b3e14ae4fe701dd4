# /etc/metaetcd/metaetcd.yaml, for `metaetcd serve` and all other commands that take --config.
coordinator:
  endpoints: [https://coordinator:2379]
members:
  - name: ash
    endpoints: [https://ash:2379]
  - name: birch
    endpoints: [https://birch:2379]
  - name: cedar
    endpoints: [https://cedar:2379]
cacert: /etc/metaetcd/pki/metaetcd/clusters/ca.crt
cert: /etc/metaetcd/pki/metaetcd/clusters/tls.crt
key: /etc/metaetcd/pki/metaetcd/clusters/tls.key

# Keep an hour of history. That changes nothing for kube-apiserver, which compacts
# sooner by itself. See docs/operations/configure.md.
auto-compaction-retention: 1h

serve:
  listen-client-urls: [https://0.0.0.0:2379]
  listen-metrics-urls: [http://0.0.0.0:2381]
  client-cert-auth: true
  trusted-ca-file: /etc/metaetcd/pki/metaetcd/users/ca.crt
  cert-file: /etc/metaetcd/pki/metaetcd/users/tls.crt
  key-file: /etc/metaetcd/pki/metaetcd/users/tls.key
