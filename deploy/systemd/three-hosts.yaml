# /etc/metaetcd/metaetcd.yaml for three hosts that each run metaetcd-node.service.
# Keep it equal on all of them. A server's peers use its port plus one.
coordinator:
  endpoints: [https://host-1:12400, https://host-2:12400, https://host-3:12400]
members:
  - name: ash
    endpoints: [https://host-1:12410, https://host-2:12410, https://host-3:12410]
  - name: birch
    endpoints: [https://host-1:12420, https://host-2:12420, https://host-3:12420]
  - name: cedar
    endpoints: [https://host-1:12430, https://host-2:12430, https://host-3:12430]
cacert: pki/clusters-ca.crt
cert: pki/clusters.pem
key: pki/clusters.pem

# Keep an hour of history. That changes nothing for kube-apiserver, which compacts
# sooner by itself. See docs/operations/configure.md.
auto-compaction-retention: 1h

serve:
  listen-client-urls: [https://0.0.0.0:2379]
  advertise-client-urls: [https://host-1:2379, https://host-2:2379, https://host-3:2379]
  listen-metrics-urls: [http://0.0.0.0:2381]
  client-cert-auth: true
  trusted-ca-file: pki/users-ca.crt
  cert-file: pki/serve.pem
  key-file: pki/serve.pem
