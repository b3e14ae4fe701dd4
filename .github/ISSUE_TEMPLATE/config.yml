blank_issues_enabled: true
contact_links:
  - name: Operations
    url: https://github.com/metaetcd/metaetcd/blob/main/docs/README.md
    about: Sizing, flags, failures and metrics
