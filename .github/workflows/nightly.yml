# Runs the tests that CI does not, with one job for each part: some each night, and
# on Sundays all but the timed benchmarks, which can fail merely because the runner is
# shared. A request, such as the release workflow's, chooses its own parts.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * 1-6"
    - cron: "17 2 * * 0"
  workflow_dispatch:
    inputs:
      parts:
        description: A part of tests/run, or a group of parts
        type: string
        default: untimed
  workflow_call:
    inputs:
      parts:
        description: A part of tests/run, or a group of parts
        type: string
        required: true

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
          cache-dependency-path: "**/go.sum"
      - id: list
        shell: bash
        env:
          PARTS: ${{ inputs.parts || (github.event.schedule == '17 2 * * 1-6' && 'nightly') || 'untimed' }}
        run: |
          parts=$(go run ./tests/run -list "$PARTS" | cut -d' ' -f1 | uniq | jq --raw-input . | jq --slurp --compact-output .)
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  part:
    needs: list
    runs-on: ubuntu-latest
    timeout-minutes: 90 # more than the runner's timeout for a package
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # tests build the released and the pinned commits
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
          cache-dependency-path: "**/go.sum"
      - uses: mamba-org/setup-micromamba@v3
      - run: sudo apt-get update && sudo apt-get install --yes haproxy
        if: matrix.part == 'kubeadm'
      - run: sudo apt-get update && sudo apt-get install --yes strace
        if: startsWith(matrix.part, 'bench-')
      # The parts that boot Debian hosts make their trees with these.
      - run: sudo apt-get update && sudo apt-get install --yes debootstrap debian-archive-keyring
      # Some parts make namespaces and cgroups, which takes root.
      - name: make nightly
        shell: bash # with pipefail
        env:
          PART: ${{ matrix.part }}
        run: |
          PATH=$(scripts/tools.sh nightly)
          git config --global --add safe.directory "$PWD"
          mkdir "$RUNNER_TEMP/logs"
          sudo env "PATH=$PATH" "HOME=$HOME" "METAETCD_REPORT=$RUNNER_TEMP/logs" \
            make nightly PART="$PART" 2>&1 | tee "$RUNNER_TEMP/logs/$PART.log"
      # A job that times out counts as cancelled.
      - run: sudo chown --recursive "$USER" "$RUNNER_TEMP/logs"
        if: failure() || cancelled()
      - uses: actions/upload-artifact@v7
        if: failure() || cancelled()
        with:
          name: logs-${{ matrix.part }}
          path: ${{ runner.temp }}/logs
          retention-days: 30
