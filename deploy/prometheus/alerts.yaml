# Alerts on meta clusters. Those of the group metaetcd need the metrics of the processes that use the library, `metaetcd serve` included; those of
# the group metaetcd-servers need the metrics of the etcd servers, members and coordinator. Give each meta cluster a scrape job of its own for
# either kind: the rules compare the processes of one job.
groups:
  - name: metaetcd
    rules:
      - alert: MetaetcdClientStopped
        expr: metaetcd_up == 0
        labels:
          severity: critical
        annotations:
          summary: The metaetcd client of {{ $labels.instance }} has stopped
          description: >-
            Every request of this process fails. Its log says why, at "client stops". If a member holds a foreign write, stop all processes, delete the
            key and start them again; otherwise find out what changed a member or the coordinator, and restart the process.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#after-a-foreign-write
      - alert: MetaetcdCanaryRefused
        expr: metaetcd_canary_refusals_total > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} was wrong about a key that only it writes"
          description: >-
            Its guards have kept that from doing harm; a process without Config.Canary has none there. Its log names the key. Unless somebody writes to the
            member directly, this is a bug: set Config.Canary in all processes, and report it.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#log-messages
      - alert: MetaetcdMemberAway
        expr: max by (job, member) (metaetcd_member_up) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Member {{ $labels.member }} of {{ $labels.job }} is away
          description: >-
            No process can follow the member. Its keys are neither read nor written, and lists and watches over all members wait. Bring it back: look whether
            its servers run and have a leader. Nothing else needs to be done.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#failures
      - alert: MetaetcdMemberUnreachable
        expr: metaetcd_member_up == 0 and on (job, member) max by (job, member) (metaetcd_member_up) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reach member {{ $labels.member }}"
          description: >-
            Other processes can. Look at the network between the two, and at the certificates and the password of this process.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#failures
      - alert: MetaetcdCoordinatorAway
        expr: min by (job) (metaetcd_coordinator_up) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The coordinator of {{ $labels.job }} does not answer
          description: >-
            Nothing is written, and linearizable reads wait. Bring the coordinator back, or start it empty with the same token and peer URLs. Never
            restore it from a snapshot.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#failures
      - alert: MetaetcdClockRebuilt
        expr: increase(metaetcd_clock_rebuilds_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: The coordinator of {{ $labels.job }} had lost its data
          description: >-
            {{ $labels.instance }} has created the clock anew, and nothing is lost. If nobody restarted the coordinator on purpose, find out why it came back
            empty, or went back to older data.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#failures
      - alert: MetaetcdRevisionStuck
        expr: metaetcd_highest_stamp - metaetcd_closed_revision > 0 and changes(metaetcd_closed_revision[3m]) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The closed revision of {{ $labels.instance }} stands still at {{ printf "%.0f" $value }} below the highest stamp
          description: >-
            Watches, lists over all members and most transactions wait. A member is away, is out of space, or refuses a part of a transaction that others have
            taken. The other alerts and the log say which; bring it back or make room.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#failures
      - alert: MetaetcdMemberRefuses
        expr: sum by (job, member) (rate(metaetcd_member_requests_total{code="ResourceExhausted"}[5m])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Member {{ $labels.member }} of {{ $labels.job }} has no room for requests
          description: >-
            Mostly the member is out of space (NOSPACE): raise its quota first, disarm the alarm, then compact and defragment. If there is no such alarm, its
            --max-request-bytes is smaller than what users write.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#failures
      - alert: MetaetcdWritesFenced
        expr: sum by (job, member) (rate(metaetcd_conflicts_total{reason="fenced"}[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Writes to member {{ $labels.member }} of {{ $labels.job }} are fenced off before they land
          description: >-
            They are repeated, which costs time. The member is slower than others wait for it: look at its disk and its network.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#metrics
      - alert: MetaetcdGraceLong
        expr: metaetcd_grace_seconds > 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} waits {{ humanizeDuration $value }} for a write that is missing"
          description: >-
            A process that dies delays all readers by as much. Members are slow, or this process is short of processor time.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#metrics
      - alert: MetaetcdWritersDie
        expr: sum by (job) (rate(metaetcd_roll_forwards_total[15m]) + rate(metaetcd_lock_aborts_total[15m])) > 0.1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Processes of {{ $labels.job }} leave transactions unfinished
          description: >-
            Others finish them or give them up, and whoever needs the same keys waits. Look for processes that restart again and again, or that are too slow.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#metrics
      - alert: MetaetcdRequestsFail
        expr: >-
          sum by (job) (rate(metaetcd_request_duration_seconds_count{code=~"Unavailable|DeadlineExceeded|ResourceExhausted|Internal|Unknown|DataLoss"}[5m]))
          / sum by (job) (rate(metaetcd_request_duration_seconds_count[5m])) > 0.01
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ humanizePercentage $value }} of the requests of {{ $labels.job }} fail"
          description: >-
            For a reason that is not their own. metaetcd_member_requests_total shows which member refuses or does not answer.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#failures
      - alert: MetaetcdRequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, method, le)
          (rate(metaetcd_request_duration_seconds_bucket{method=~"Put|DeleteRange|Txn|Range"}[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: One of a hundred {{ $labels.method }} requests of {{ $labels.job }} takes {{ humanizeDuration $value }} or longer
          description: >-
            A linearizable read waits for the slowest write in flight, and every write for the coordinator. Look at the disks of the members and at the network to
            the coordinator; a trace shows where a request has waited.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#tracing
      - alert: MetaetcdWatchersLag
        expr: metaetcd_lagging_watchers > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} watchers of {{ $labels.instance }} do not catch up"
          description: >-
            They read the past from the members. Their consumers are too slow, or what is written is more than the process can pass on; a larger Config.LogBytes keeps
            more of it in memory.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#metrics

  - name: metaetcd-servers
    rules:
      - alert: MetaetcdServerSpaceLow
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has used {{ humanizePercentage $value }} of its space"
          description: >-
            On a member: see that somebody compacts the meta cluster, defragment the servers one by one, or raise --quota-backend-bytes. On the coordinator: the
            processes may not compact it, because their etcd user lacks the role root.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#compaction
      - alert: MetaetcdServerWithoutLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: >-
            If most servers of its cluster say so, the cluster is away. Bring back its other servers, or the network between them.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#failures
      - alert: MetaetcdServerDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} takes {{ humanizeDuration $value }} for a write
          description: >-
            Every write to this member waits for it, and so does every linearizable read. Give the member a faster disk, or one of its own.
          runbook_url: https://github.com/metaetcd/metaetcd/blob/main/docs/operations.md#sizing
