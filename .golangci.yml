# Run from each module's directory (make lint); paths below are relative to this file.
version: "2"

run:
  relative-path-mode: cfg
  timeout: 15m

formatters:
  enable:
    - gofumpt
    - goimports
  settings:
    goimports:
      local-prefixes:
        - github.com/metaetcd/metaetcd

linters:
  default: none
  enable:
    - contextcheck
    - copyloopvar
    - depguard
    - errcheck
    - errorlint
    - fatcontext
    - forbidigo
    - govet
    - ineffassign
    - misspell
    - modernize
    - nilerr
    - nolintlint
    - revive
    - staticcheck
    - unconvert
    - unparam
    - unused

  settings:
    depguard:
      rules:
        library:
          list-mode: lax
          files:
            - ${config-path}/**
            - "!${config-path}/metaetcdtest/**"
            - "!${config-path}/tests/**"
            - "!${config-path}/cmd/**"
            - "!${config-path}/examples/**"
          deny:
            - pkg: go.etcd.io/etcd/server/v3
              desc: an embedded server is for the nested modules; the library's users must not pay for it
            - pkg: k8s.io
              desc: Kubernetes is for the nested modules; the library's users must not pay for it
        # rooms: begin (go test ./internal/arch -update)
        room-arch:
          list-mode: lax
          files:
            - ${config-path}/internal/arch/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
        room-keyrange:
          list-mode: lax
          files:
            - ${config-path}/internal/keyrange/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
        room-latch:
          list-mode: lax
          files:
            - ${config-path}/internal/latch/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
        room-lifetime:
          list-mode: lax
          files:
            - ${config-path}/internal/lifetime/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
        room-tracing:
          list-mode: lax
          files:
            - ${config-path}/internal/tracing/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
        room-bridge:
          list-mode: lax
          files:
            - ${config-path}/internal/bridge/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/lifetime$
        room-fencer:
          list-mode: lax
          files:
            - ${config-path}/internal/fencer/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/lifetime$
        room-share:
          list-mode: lax
          files:
            - ${config-path}/internal/share/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/tracing$
        room-backoff:
          list-mode: lax
          files:
            - ${config-path}/internal/backoff/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/lifetime$
        room-record:
          list-mode: lax
          files:
            - ${config-path}/internal/record/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/keyrange$
        room-manifest:
          list-mode: lax
          files:
            - ${config-path}/internal/manifest/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/record$
        room-request:
          list-mode: lax
          files:
            - ${config-path}/internal/request/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
        room-ring:
          list-mode: lax
          files:
            - ${config-path}/internal/ring/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/keyrange$
        room-statecache:
          list-mode: lax
          files:
            - ${config-path}/internal/statecache/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
        room-hedge:
          list-mode: lax
          files:
            - ${config-path}/internal/hedge/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
        room-wire:
          list-mode: lax
          files:
            - ${config-path}/internal/wire/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/hedge$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/request$
        room-validate:
          list-mode: lax
          files:
            - ${config-path}/internal/validate/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/record$
        room-etcdfake:
          list-mode: lax
          files:
            - ${config-path}/internal/etcdfake/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/validate$
        room-translate:
          list-mode: lax
          files:
            - ${config-path}/internal/translate/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/manifest$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/ring$
            - github.com/metaetcd/metaetcd/internal/validate$
        room-mergedlog:
          list-mode: lax
          files:
            - ${config-path}/internal/mergedlog/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/manifest$
            - github.com/metaetcd/metaetcd/internal/record$
        room-snapshot:
          list-mode: lax
          files:
            - ${config-path}/internal/snapshot/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
        room-scope:
          list-mode: lax
          files:
            - ${config-path}/internal/scope/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/manifest$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
            - github.com/metaetcd/metaetcd/internal/record$
        room-watchhub:
          list-mode: lax
          files:
            - ${config-path}/internal/watchhub/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
        room-clock:
          list-mode: lax
          files:
            - ${config-path}/internal/clock/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/hedge$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/tracing$
            - github.com/metaetcd/metaetcd/internal/wire$
        room-topology:
          list-mode: lax
          files:
            - ${config-path}/internal/topology/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/clock$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/ring$
            - github.com/metaetcd/metaetcd/internal/wire$
        room-lease:
          list-mode: lax
          files:
            - ${config-path}/internal/lease/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/clock$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/share$
            - github.com/metaetcd/metaetcd/internal/tracing$
            - github.com/metaetcd/metaetcd/internal/translate$
            - github.com/metaetcd/metaetcd/internal/wire$
        room-commit:
          list-mode: lax
          files:
            - ${config-path}/internal/commit/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/manifest$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
            - github.com/metaetcd/metaetcd/internal/tracing$
            - github.com/metaetcd/metaetcd/internal/translate$
            - github.com/metaetcd/metaetcd/internal/wire$
        room-history:
          list-mode: lax
          files:
            - ${config-path}/internal/history/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/manifest$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/watchhub$
            - github.com/metaetcd/metaetcd/internal/wire$
        room-metrics:
          list-mode: lax
          files:
            - ${config-path}/internal/metrics/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/clock$
        room-member:
          list-mode: lax
          files:
            - ${config-path}/internal/member/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/fencer$
            - github.com/metaetcd/metaetcd/internal/history$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/manifest$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/share$
            - github.com/metaetcd/metaetcd/internal/statecache$
            - github.com/metaetcd/metaetcd/internal/topology$
            - github.com/metaetcd/metaetcd/internal/translate$
            - github.com/metaetcd/metaetcd/internal/wire$
        room-feed:
          list-mode: lax
          files:
            - ${config-path}/internal/feed/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/clock$
            - github.com/metaetcd/metaetcd/internal/fencer$
            - github.com/metaetcd/metaetcd/internal/history$
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/lease$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/member$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/ring$
            - github.com/metaetcd/metaetcd/internal/scope$
            - github.com/metaetcd/metaetcd/internal/statecache$
            - github.com/metaetcd/metaetcd/internal/watchhub$
            - github.com/metaetcd/metaetcd/internal/wire$
        room-read:
          list-mode: lax
          files:
            - ${config-path}/internal/read/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/clock$
            - github.com/metaetcd/metaetcd/internal/commit$
            - github.com/metaetcd/metaetcd/internal/feed$
            - github.com/metaetcd/metaetcd/internal/keyrange$
            - github.com/metaetcd/metaetcd/internal/lease$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/member$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/ring$
            - github.com/metaetcd/metaetcd/internal/snapshot$
            - github.com/metaetcd/metaetcd/internal/statecache$
            - github.com/metaetcd/metaetcd/internal/translate$
            - github.com/metaetcd/metaetcd/internal/validate$
            - github.com/metaetcd/metaetcd/internal/wire$
        room-crosstxn:
          list-mode: lax
          files:
            - ${config-path}/internal/crosstxn/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/commit$
            - github.com/metaetcd/metaetcd/internal/feed$
            - github.com/metaetcd/metaetcd/internal/latch$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/manifest$
            - github.com/metaetcd/metaetcd/internal/member$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/ring$
            - github.com/metaetcd/metaetcd/internal/statecache$
            - github.com/metaetcd/metaetcd/internal/tracing$
            - github.com/metaetcd/metaetcd/internal/translate$
            - github.com/metaetcd/metaetcd/internal/wire$
        room-write:
          list-mode: lax
          files:
            - ${config-path}/internal/write/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/backoff$
            - github.com/metaetcd/metaetcd/internal/commit$
            - github.com/metaetcd/metaetcd/internal/crosstxn$
            - github.com/metaetcd/metaetcd/internal/feed$
            - github.com/metaetcd/metaetcd/internal/lease$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/member$
            - github.com/metaetcd/metaetcd/internal/read$
            - github.com/metaetcd/metaetcd/internal/record$
            - github.com/metaetcd/metaetcd/internal/request$
            - github.com/metaetcd/metaetcd/internal/ring$
            - github.com/metaetcd/metaetcd/internal/statecache$
            - github.com/metaetcd/metaetcd/internal/translate$
        room-engine:
          list-mode: lax
          files:
            - ${config-path}/internal/engine/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/bridge$
            - github.com/metaetcd/metaetcd/internal/clock$
            - github.com/metaetcd/metaetcd/internal/commit$
            - github.com/metaetcd/metaetcd/internal/crosstxn$
            - github.com/metaetcd/metaetcd/internal/feed$
            - github.com/metaetcd/metaetcd/internal/lease$
            - github.com/metaetcd/metaetcd/internal/lifetime$
            - github.com/metaetcd/metaetcd/internal/member$
            - github.com/metaetcd/metaetcd/internal/mergedlog$
            - github.com/metaetcd/metaetcd/internal/metrics$
            - github.com/metaetcd/metaetcd/internal/read$
            - github.com/metaetcd/metaetcd/internal/ring$
            - github.com/metaetcd/metaetcd/internal/statecache$
            - github.com/metaetcd/metaetcd/internal/topology$
            - github.com/metaetcd/metaetcd/internal/tracing$
            - github.com/metaetcd/metaetcd/internal/validate$
            - github.com/metaetcd/metaetcd/internal/wire$
            - github.com/metaetcd/metaetcd/internal/write$
        room-fakemeta:
          list-mode: lax
          files:
            - ${config-path}/internal/fakemeta/*.go
            - "!$test"
          deny:
            - pkg: github.com/metaetcd/metaetcd
              desc: imports go one way, see internal/arch
          allow:
            - github.com/metaetcd/metaetcd/internal/engine$
            - github.com/metaetcd/metaetcd/internal/etcdfake$
            - github.com/metaetcd/metaetcd/internal/manifest$
            - github.com/metaetcd/metaetcd/internal/metrics$
            - github.com/metaetcd/metaetcd/internal/ring$
        # rooms: end
    errcheck:
      exclude-functions:
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
        - (*github.com/metaetcd/metaetcd.Client).Close
        - (*go.etcd.io/etcd/client/v3.Client).Close
    forbidigo:
      analyze-types: true
      forbid:
        - pattern: ^fmt\.Print.*$
          msg: the library does not write to standard output
        - pattern: ^zap\.(L|S)$
          msg: use the logger of the configuration
        - pattern: ^time\.Sleep$
          msg: wait for an event, a timer and the context together
    nolintlint:
      require-explanation: true
      require-specific: true
    revive:
      rules:
        - name: exported
        - name: package-comments
        - name: file-length-limit
          arguments:
            - max: 500
    staticcheck:
      checks:
        - all
        - -ST1000 # package comments: revive's

  exclusions:
    generated: strict
    rules:
      - path: (^|/)(metaetcdtest|tests|examples|sim)/
        linters:
          - forbidigo
      - path: _test\.go$
        linters:
          - contextcheck
          - forbidigo

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
