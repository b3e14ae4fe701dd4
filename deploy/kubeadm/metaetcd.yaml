# The meta cluster of the control plane. Keep this file equal on all hosts. See
# docs/operations/placement.md for the rules.
coordinator:
  endpoints: [https://@HOST1@:12400, https://@HOST2@:12400, https://@HOST3@:12400]
members:
@MEMBERS@
cacert: /etc/metaetcd/pki/clusters-ca.crt
cert: /etc/metaetcd/pki/clusters.pem
key: /etc/metaetcd/pki/clusters.pem

placement:
  - {prefix: /registry/, members: [@FIRST@]}
  - {prefix: compact_rev_key, members: [@FIRST@]}
  - {prefix: /registry/leases/, members: [@FIRST@]}
  - {prefix: /registry/events/, members: [@EVENTS@]}
  - {prefix: /registry/pods/, members: [@PODS@], segments: 4}
  # Replace this with your busiest custom resource: /registry/GROUP/PLURAL/.
  - {prefix: /registry/example.com/widgets/, members: [@PODS@]}

serve:
  listen-client-urls: [https://127.0.0.1:23790] # as in kubeadm.yaml
  listen-metrics-urls: [http://0.0.0.0:23792] # for Prometheus and the load balancer
  away-timeout: 10s
  client-cert-auth: true
  trusted-ca-file: /etc/metaetcd/pki/users-ca.crt
  cert-file: /etc/metaetcd/pki/serve.pem
  key-file: /etc/metaetcd/pki/serve.pem
