# The meta cluster of the control plane. Keep this file equal on all hosts. See
# docs/operations/placement.md for the rules.
coordinator:
  endpoints: [https://@HOST1@:12400, https://@HOST2@:12400, https://@HOST3@:12400]
members:
  - name: ash
    endpoints: [https://@HOST1@:12410, https://@HOST2@:12410, https://@HOST3@:12410]
  - name: birch
    endpoints: [https://@HOST1@:12420, https://@HOST2@:12420, https://@HOST3@:12420]
  - name: cedar
    endpoints: [https://@HOST1@:12430, https://@HOST2@:12430, https://@HOST3@:12430]
cacert: /etc/metaetcd/pki/metaetcd/clusters/ca.crt
cert: /etc/metaetcd/pki/metaetcd/clusters/tls.crt
key: /etc/metaetcd/pki/metaetcd/clusters/tls.key

placement:
  - {prefix: /registry/, members: [ash]}
  - {prefix: compact_rev_key, members: [ash]}
  - {prefix: /registry/leases/, members: [ash]}
  - {prefix: /registry/events/, members: [birch]}
  - {prefix: /registry/pods/, members: [cedar], segments: 4}
  # Replace this with your busiest custom resource: /registry/GROUP/PLURAL/.
  - {prefix: /registry/example.com/widgets/, members: [cedar]}

serve:
  listen-client-urls: [https://127.0.0.1:23790] # as in kubeadm.yaml
  listen-metrics-urls: [http://127.0.0.1:23792]
  away-timeout: 10s
  client-cert-auth: true
  trusted-ca-file: /etc/metaetcd/pki/metaetcd/users/ca.crt
  cert-file: /etc/metaetcd/pki/metaetcd/users/tls.crt
  key-file: /etc/metaetcd/pki/metaetcd/users/tls.key
