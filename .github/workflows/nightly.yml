# Runs every test that CI does not, with one job for each part of the nightly tier.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version-file: go.mod
          cache-dependency-path: "**/go.sum"
      - id: list
        shell: bash
        run: |
          parts=$(go run ./tests/run -list nightly | cut -d' ' -f1 | uniq | jq --raw-input . | jq --slurp --compact-output .)
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  part:
    needs: list
    runs-on: ubuntu-latest
    timeout-minutes: 90 # a part has 30 with a warm cache
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests build the released and the pinned commits
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version-file: go.mod
          cache-dependency-path: "**/go.sum"
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install --yes haproxy
        if: matrix.part == 'kubeadm'
      # Some parts make namespaces and cgroups, which takes root. The timeout allows
      # for a cold cache, because some tests compile Kubernetes or a release.
      - name: make nightly
        env:
          PART: ${{ matrix.part }}
        run: |
          PATH=$(scripts/tools.sh nightly)
          git config --global --add safe.directory "$PWD"
          sudo env "PATH=$PATH" "HOME=$HOME" make nightly PART="$PART" ARGS=-timeout=60m
