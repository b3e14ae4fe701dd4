# A Kubernetes control plane on five members, for --config and for
# kube-apiserver's --metaetcd-config. The rules assume the default
# --etcd-prefix, /registry. See docs/operations/placement.md.
coordinator:
  endpoints: [https://coordinator-0:2379, https://coordinator-1:2379, https://coordinator-2:2379]
members:
  - name: ash
    endpoints: [https://ash-0:2379, https://ash-1:2379, https://ash-2:2379]
  - name: birch
    endpoints: [https://birch-0:2379, https://birch-1:2379, https://birch-2:2379]
  - name: cedar
    endpoints: [https://cedar-0:2379, https://cedar-1:2379, https://cedar-2:2379]
  - name: dogwood
    endpoints: [https://dogwood-0:2379, https://dogwood-1:2379, https://dogwood-2:2379]
  - name: elm
    endpoints: [https://elm-0:2379, https://elm-1:2379, https://elm-2:2379]
cacert: /etc/metaetcd/pki/metaetcd/clusters/ca.crt
cert: /etc/metaetcd/pki/metaetcd/clusters/tls.crt
key: /etc/metaetcd/pki/metaetcd/clusters/tls.key

placement:
  # Nodes (minions), the API servers' addresses (masterleases) and every other
  # resource without a rule below. The key that records compactions is the only
  # one outside /registry/.
  - {prefix: /registry/, members: [ash]}
  - {prefix: compact_rev_key, members: [ash]}
  # Node heartbeats and leader elections, on a disk of their own.
  - {prefix: /registry/leases/, members: [birch]}
  # Events of both API groups, core and events.k8s.io.
  - {prefix: /registry/events/, members: [cedar]}
  # Pods by namespace: a list of one namespace reads one member.
  - {prefix: /registry/pods/, members: [ash, dogwood], segments: 4}
  # Replace this with your busiest custom resource: /registry/GROUP/PLURAL/.
  # If you have none, remove the rule and give pods [dogwood, elm].
  - {prefix: /registry/example.com/widgets/, members: [elm]}
