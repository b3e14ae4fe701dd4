package faultseeds

var seeds = []faultSeed{
	// Reads
	{
		name: "stale-get", file: "internal/kv/read/key.go",
		correct: "if found && target <= closed {",
		faulty:  "if found {",
		dir:     "tests/consistency/linearizability", test: "TestStore",
	},
	{
		name: "stale-speculation", file: "internal/kv/read/key.go",
		correct: "(!found || !set.unchanged(f, closed, at))",
		faulty:  "!found",
		dir:     "tests/consistency/linearizability", test: "TestStore",
	},
	{
		name: "stale-list", file: "internal/kv/read/key.go",
		correct: "r.readWhenClosed(ctx, f, set, req, target, epoch)",
		faulty:  "r.readWhenClosed(ctx, f, set, req, min(target, max(closed, 1)), epoch)",
		dir:     "tests/consistency/integration", test: "TestLoadByKeys",
	},
	{
		name: "snapshot-without-tail", file: "internal/kv/read/snapshot_merge.go",
		correct: "c.changes = fold(p.Tail)",
		faulty:  "c.changes = nil",
		dir:     "tests/consistency/integration", test: "TestLoadBySegments",
	},
	{
		name: "limit-ignores-deleted-keys", file: "internal/kv/read/snapshot.go",
		correct: "saturatingAdd(initialLimit(w, members), removed(tail))",
		faulty:  "initialLimit(w, members)",
		dir:     "internal/kv/read", test: "TestMergeMatchesEtcd",
	},
	{
		name: "serializable-get-at-revision-0", file: "internal/kv/read/serializable.go",
		correct: "max(r.cfg.Feeds.Known(), 1)",
		faulty:  "r.cfg.Feeds.Known()",
		dir:     "internal/kv/read", test: "TestASerializableGetWaitsForAFirstRevision",
	},
	{
		name: "locked-keys-count-as-closed", file: "internal/log/mergedlog/closed.go",
		correct: "all = min(all, lim.at)",
		faulty:  "_ = lim",
		dir:     "internal/log/mergedlog", test: "TestClosedForModel",
	},

	// Writes
	{
		name: "put-without-stamp-guard", file: "internal/kv/translate/guard.go",
		correct: "request.CreateIs(key, s.MemberCreate), request.ValueBelow(key, be))",
		faulty:  "request.CreateIs(key, s.MemberCreate))",
		dir:     "internal/kv/translate", test: "TestBlindPutsOverwriteOnlyOlderPuts",
	},
	{
		name: "no-revision-guard", file: "internal/kv/translate/guard.go",
		correct: "return append(cs, request.ModIs(key, s.MemberMod)), nil",
		faulty:  "return cs, nil",
		dir:     "tests/consistency/linearizability", test: "TestStore",
	},
	{
		name: "no-slot-guard", file: "internal/kv/translate/guard.go",
		correct: "g.guardSlots(run.SingleWriter, be)",
		faulty:  "",
		dir:     "internal/kv/translate", test: "TestDeletedKeysAreProtected",
	},
	{
		name: "delete-and-put-in-one-revision", file: "internal/kv/translate/rounds.go",
		correct: "if puts == 0 || deletes == 0 {",
		faulty:  "if puts >= 0 || deletes == 0 {",
		dir:     "internal/kv/translate", test: "TestPutAndDeleteOfAKeyTakeRounds",
	},
	{
		name: "lost-response-repeats-the-write", file: "internal/kv/commit/resolve.go",
		correct: "applied := out.Kind == mergedlog.Committed",
		faulty:  "applied := false",
		dir:     "tests/consistency/faults", test: "TestLostResponses",
	},
	{
		name: "sent-write-counts-as-unsent", file: "internal/etcd/wire/once.go",
		correct: "g.reported && !g.sent && g.peer.Addr == nil",
		faulty:  "!g.sent",
		dir:     "internal/etcd/wire", test: "TestOnlyAWriteWithoutAConnectionIsNotSent",
	},
	{
		name: "write-for-a-down-member-takes-a-stamp", file: "internal/kv/commit/unsent.go",
		correct: "q.member.Up != nil && !q.member.Up()",
		faulty:  "false",
		dir:     "tests/cost/roundtrips", test: "TestAWriteThatWasNeverSentBlocksNoWatch",
	},
	{
		name: "response-is-not-retained", file: "internal/kv/write/retain.go",
		correct: "if len(steps) <= t.retainedSteps {",
		faulty:  "if len(steps) >= 0 {",
		dir:     "tests/consistency/faults", test: "TestCompactionBetweenCommitAndResponse",
	},
	{
		name: "decided-transaction-is-aborted", file: "internal/kv/crosstxn/recovery.go",
		correct: "if d != nil {\n\t\tr.cfg.OnRollForward()",
		faulty:  "if false {\n\t\tr.cfg.OnRollForward()",
		dir:     "tests/consistency/ownership", test: "TestTheHolderFailsAtEveryStep",
	},
	{
		name: "premise-ignores-a-lock", file: "internal/kv/crosstxn/proof.go",
		correct: "locked := found.SlotLocked || (",
		faulty:  "locked := (",
		dir:     "internal/kv/write", test: "TestAPremiseWaitsForTheHolderOfItsLock",
	},
	{
		name: "absent-premise-is-not-searched", file: "internal/kv/crosstxn/proof.go",
		correct: "if locked || !ps.AllExist() {",
		faulty:  "if locked {",
		dir:     "internal/kv/write", test: "TestAnAbsentPremiseMayHaveExisted",
	},
	{
		name: "aborted-premise-is-remembered", file: "internal/kv/crosstxn/proof.go",
		correct: "if locked || !found.MemberLocked {",
		faulty:  "if true {",
		dir:     "internal/kv/write", test: "TestAnAbortedTransactionProvesNothing",
	},
	{
		name: "premise-leaves-the-slot-clock", file: "internal/kv/translate/premises.go",
		correct: "clocks[slot] = stamp",
		faulty:  "clocks[slot] = 0",
		dir:     "internal/kv/write", test: "TestADelayedWriteCannotPassAPremise",
	},

	// The clock
	{
		name: "new-clock-below-a-commit", file: "internal/clock/members.go",
		correct: "max(now.f, clock.Highest)",
		faulty:  "now.f",
		dir:     "internal/clock", test: "TestOldEpochCannotCommitAboveStart",
	},
	{
		name: "new-clock-below-a-fence", file: "internal/clock/members.go",
		correct: "max(now.f, clock.Highest)",
		faulty:  "clock.Highest",
		dir:     "internal/clock", test: "TestTheBaseIsAboveEveryFence",
	},
	{
		name: "new-clock-restores-no-lease", file: "internal/clock/rebuild.go",
		correct: "if lost && c.cfg.Restore != nil {",
		faulty:  "if false {",
		dir:     "internal/clock", test: "TestRestoreComesBeforeTheClock",
	},
	{
		name: "ended-hold-serves-reads", file: "internal/clock/hold_proof.go",
		correct: "case found == epoch:",
		faulty:  "case found >= epoch:",
		dir:     "internal/kv/read", test: "TestHoldIsProvedOnAMemberThatTheReadUses",
	},
	{
		name: "rollback-beside-an-outage-reuses-revisions", file: "internal/log/feed/open.go",
		correct: "if missing > 0 {",
		faulty:  "if missing > 0 && false {",
		dir:     "internal/engine", test: "TestProcessesThatStartWithoutAMemberSkipRevisionsOnce",
	},

	// Watches
	{
		name: "progress-ignores-a-watcher-that-is-behind", file: "internal/log/watch/progress.go",
		correct: "rev = min(rev, w.sender.cursor-1)",
		faulty:  "",
		dir:     "internal/log/watch", test: "TestProgressWhileWatcherCatchesUp",
	},

	// Leases
	{
		name: "key-is-attached-to-an-ended-lease", file: "internal/kv/translate/guard.go",
		correct: "g.Txn.Compare = run.pinLeases(g.Txn.Compare)",
		faulty:  "",
		dir:     "internal/kv/translate", test: "TestNothingIsAttachedToALeaseThatChanged",
	},
	{
		name: "reaper-deletes-a-rewritten-key", file: "internal/kv/write/lease.go",
		correct: "Compare: []*pb.Compare{request.ModIs(key, rev)},",
		faulty:  "",
		dir:     "tests/consistency/faults", test: "TestSlowReaper",
	},
	{
		name: "lease-ends-in-several-revisions", file: "internal/kv/write/lease.go",
		correct: "maxKeys := min(maxReapKeys,",
		faulty:  "maxKeys := min(2,",
		dir:     "tests/consistency/reshard", test: "TestFromSegmentsToRules",
	},
	{
		name: "short-outage-splits-a-reap", file: "internal/lease/reap.go",
		correct: "skipped != nil && !l.outageLasts(skipped) {",
		faulty:  "false {",
		dir:     "internal/lease", test: "TestShortOutageDoesNotSplitAReap",
	},
	{
		name: "rolled-back-coordinator-ends-a-lease", file: "internal/lease/reap.go",
		correct: "if !hasReceipt {",
		faulty:  "if !hasReceipt && false {",
		dir:     "internal/lease", test: "TestALeaseOutlivesARestoreOfTheCoordinator",
	},
	{
		name: "rolled-back-sentinel-revives-a-lease", file: "internal/lease/rolledback.go",
		correct: "_, dead := l.cache.state(grant{id, s.Grant})",
		faulty:  "dead := false",
		dir:     "internal/lease", test: "TestARolledBackSentinelGoesWhileItsReapWaits",
	},
	{
		name: "forgotten-lease-is-not-found", file: "internal/lease/receipt.go",
		correct: "mods[i] > m.Cut.Start",
		faulty:  "mods[i] > m.Cut.Start && false",
		dir:     "internal/lease", test: "TestAForgottenLeaseIsFoundWithoutTheCache",
	},

	// Resharding
	{
		name: "move-misses-concurrent-writes", file: "internal/admin/reshard/follow.go",
		correct: "f.changed[string(key)] = f.changed[string(key)] || large",
		faulty:  "_ = large",
		dir:     "internal/admin/reshard", test: "TestChangePlacementUnderLoad",
	},
	{
		name: "move-leaves-strays", file: "internal/admin/reshard/purge.go",
		correct: "return way.from == w.Name || way.to != w.Name",
		faulty:  "return way.from != \"\"",
		dir:     "tests/consistency/reshard", test: "TestFaultsAtSomeSteps",
	},
	{
		name: "late-bulk-write-commits", file: "internal/admin/bulk/writer.go",
		correct: "[]*pb.Compare{request.ModIs([]byte(w.Guard), w.revision)}, ",
		faulty:  "",
		dir:     "internal/admin/bulk", test: "TestAWritersLateRequestsChangeNothing",
	},
	{
		name: "get-of-one-key-returns-a-stray", file: "internal/cluster/member/strays.go",
		correct: "return s.Is(key)",
		faulty:  "return false",
		dir:     "internal/cluster/member", test: "TestStraysAreInvisible",
	},
	{
		name: "drain-accepts-an-unknown-state", file: "internal/kv/crosstxn/drain.go",
		correct: "states != nil && (s < Gone",
		faulty:  "false && (s < Gone",
		dir:     "internal/kv/crosstxn", test: "TestDrainRefusesAMemberWithoutAState",
	},

	// Imports and snapshots
	{
		name: "import-fences-no-source", file: "cmd/metaetcd/internal/importer/fence.go",
		correct: "Action: pb.AlarmRequest_ACTIVATE,",
		faulty:  "Action: pb.AlarmRequest_GET,",
		dir:     "cmd/metaetcd/internal/importer", test: "TestFence",
	},
	{
		name: "second-restore-reuses-revisions", file: "internal/format/fresh.go",
		correct: "revision := now.UnixMicro()",
		faulty:  "revision := above",
		dir:     "internal/format", test: "TestFreshRevision",
	},
	{
		name: "way-back-raises-no-fence", file: "cmd/metaetcd/internal/snapshot/follow.go",
		correct: "err = f.raiseFence(within)",
		faulty:  "err = nil",
		dir:     "cmd/metaetcd/internal/snapshot", test: "TestFollowLiftsTheFenceIfItFails",
	},
	{
		name: "tombstone-follows-a-put", file: "cmd/metaetcd/internal/snapshot/take.go",
		correct: "delete(deleted, string(kv.Key))",
		faulty:  "_ = deleted",
		dir:     "cmd/metaetcd/internal/snapshot", test: "TestSnapshotKeepsAKeyThatWasDeletedAndPutAgain",
	},
	{
		name: "snapshot-lacks-the-last-delete", file: "cmd/metaetcd/internal/snapshot/take.go",
		correct: "deleted[string(key)] = key",
		faulty:  "_ = key",
		dir:     "cmd/metaetcd/internal/snapshot", test: "TestPlainSnapshotAfterADelete",
	},
	{
		name: "export-lacks-the-last-delete", file: "cmd/metaetcd/internal/backup/snapshots.go",
		correct: "slices.Concat(c.leases, users, deletes)",
		faulty:  "slices.Concat(c.leases, users)",
		dir:     "cmd/metaetcd/internal/backup", test: "TestExportHasTheDeletesOfItsRevision",
	},
	{
		name: "hashed-pages-are-reused", file: "cmd/metaetcd/internal/snapshot/prefix.go",
		correct: "w.prefix.metaPages(t, w.prefix.slot)",
		faulty:  "w.prefix.metaPages(t, noFreelist)",
		dir:     "cmd/metaetcd/internal/snapshot", test: "TestChecksumBegunEarly",
	},
	{
		name: "way-back-fences-unattended", file: "cmd/metaetcd/internal/snapshot/follow.go",
		correct: "if time.Since(began) > consentLifetime {",
		faulty:  "if time.Since(began) < 0 {",
		dir:     "cmd/metaetcd/internal/snapshot", test: "TestFollowAsksAgainAfterALongOutage",
	},
	{
		name: "closed-output-ends-a-cutover", file: "cmd/metaetcd/internal/cutover/signal_unix.go",
		correct: "signal.Ignore(syscall.SIGTTIN, syscall.SIGPIPE)",
		faulty:  "signal.Ignore(syscall.SIGTTIN)",
		dir:     "cmd/metaetcd/internal/cutover", test: "TestClosedOutputDoesNotEndTheProcess",
	},

	// Compression
	{
		name: "compression-lifts-the-request-limit", file: "internal/kv/translate/compress.go",
		correct: "proto.Size(p.Req) > format.MaxCompressed",
		faulty:  "proto.Size(p.Req) < 0",
		dir:     "internal/engine", test: "TestCompressionLiftsNoLimit",
	},
	{
		name: "compression-beside-an-older-release", file: "internal/engine/open.go",
		correct: "e.record.Compress && !e.Process.cfg.DisableCompression",
		faulty:  "!e.Process.cfg.DisableCompression",
		dir:     "internal/engine", test: "TestEnableCompression",
	},
	{
		name: "older-release-can-record-damage", file: "internal/admin/reshard/compress.go",
		correct: "err = bulk.Persist.Do(ctx, v.ClaimWitnesses)",
		faulty:  "",
		dir:     "internal/engine", test: "TestEnableCompression",
	},

	// Secrets
	{
		name: "secrets-are-compressed", file: "internal/format/payload.go",
		correct: " || maybeSecret(key) {",
		faulty:  " {",
		dir:     "internal/format", test: "TestWhatIsCompressed",
	},
	{
		name: "encoders-print-the-password", file: "connect.go",
		correct: "c.Password = \"\"\n",
		faulty:  "\n",
		dir:     ".", test: "TestEncodersOmitOnlyThePassword",
	},
}
