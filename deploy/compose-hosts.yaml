# The hosts of compose.yaml, for `metaetcd certificates --config compose-hosts.yaml`.
coordinator: {endpoints: "https://coordinator:2379"}
members:
  - {name: ash, endpoints: "https://ash:2379"}
  - {name: birch, endpoints: "https://birch:2379"}
  - {name: cedar, endpoints: "https://cedar:2379"}
