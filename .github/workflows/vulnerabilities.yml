# Looks for known vulnerabilities in the programs that we ship. The importable
# modules require the lowest versions that work, and their users choose higher ones.
# It is not part of CI, because a new report would fail unrelated changes.
name: Vulnerabilities

on:
  schedule:
    - cron: "47 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  govulncheck:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        module: [cmd/metaetcd, cmd/kube-apiserver]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27" # its latest patch release, as in release.yml
          check-latest: true
          cache: false
      - run: go run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./...
        working-directory: ${{ matrix.module }}
        env:
          GOWORK: "off" # the workspace has higher versions than a release
