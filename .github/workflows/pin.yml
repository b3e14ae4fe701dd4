# Keeps `go install …@main` working: after each merge, makes the published
# modules require each other at the new commit. The rules of the branch must let
# this workflow push. Its push starts no other workflow.
name: Pin

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: write

concurrency: pin

jobs:
  pin:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          ref: main
          fetch-depth: 0
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
          cache-dependency-path: "**/go.sum"
      - run: |
          git config user.name "github-actions[bot]"
          git config user.email "41898282+github-actions[bot]@users.noreply.github.com"
          make pin
          git push origin HEAD:main # if main has moved, the run for that merge pins
