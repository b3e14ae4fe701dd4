package main

import (
	"strings"
	"testing"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// maxLosses limits how often a run loses the coordinator. With more losses,
// clients may not finish within the step limit.
const maxLosses = 2

func settings() Settings {
	return Settings{cross: 30, guarded: 20, compared: 10, assumed: 20, loss: 1, maxLoss: maxLosses, size: 1, speculate: true}
}

// heldClockSettings makes processes acquire the clock in every run.
func heldClockSettings() Settings {
	s := settings()
	s.hold = 100
	return s
}

func TestProtocolHolds(t *testing.T) {
	var cross, proved, decisions, skipped, early, rebuilt, watched int
	for seed := int64(1); seed <= tier.Size[int64](500, 5000); seed++ {
		w := run(seed, settings())
		if w.violation != "" {
			t.Fatalf("seed %d: %s", seed, w.violation)
		}
		proved += w.proved
		decisions += w.provedDecisions
		skipped += w.skippedProofs
		early += w.earlyReleases
		rebuilt += w.rebuilds
		watched += w.watched
		for _, o := range w.committed {
			if o.cross {
				cross++
			}
		}
	}
	if cross == 0 || proved == 0 || decisions == 0 || skipped == 0 || early == 0 || rebuilt == 0 || watched == 0 {
		t.Fatalf("%d transactions across members, %d proved writes, %d proved decisions, %d skipped proofs, %d early releases, "+
			"%d rebuilt clocks, %d events for watchers: the runs cover too little", cross, proved, decisions, skipped, early, rebuilt, watched)
	}
}

// Processes acquire, release and revoke the clock.
func TestProtocolHoldsWithAHeldClock(t *testing.T) {
	tier.Set(t, tier.Long)
	acquired, released, revoked := 0, 0, 0
	for seed := int64(1); seed <= 5000; seed++ {
		w := run(seed, heldClockSettings())
		if w.violation != "" {
			t.Fatalf("seed %d: %s", seed, w.violation)
		}
		acquired, released, revoked = acquired+w.acquired, released+w.released, revoked+w.revoked
	}
	if released < 100 || revoked < 5 {
		t.Fatalf("the clock was acquired %d times, released %d times and revoked %d times: the runs cover too little", acquired, released, revoked)
	}
}

// Processes start while members are full.
func TestProtocolHoldsWithFullMembers(t *testing.T) {
	tier.Set(t, tier.Long)
	s := settings()
	var settlements, learned int
	s.full, s.hold = 100, 25
	for seed := int64(1); seed <= 60; seed++ {
		w := run(seed, s)
		if w.violation != "" {
			t.Fatalf("seed %d: %s", seed, w.violation)
		}
		settlements += w.settlements
		learned += w.learnedAbandoned
	}
	if settlements < 30 || learned < 30 {
		t.Fatalf("evidence has replaced %d fences, and the coordinator %d marks: the runs cover too little", settlements, learned)
	}
}

// Each rule that a few seeds show to be needed is disabled in turn. The run
// must fail with a violation that contains the given text.
//
// For other rules, try 20,000 seeds with -x 30 -maxloss 2, or:
//
//	bProve, bThere, sBlind  -x 0 -hold 100
//	sForget                 -x 0 -maxloss 1
//	xClaimEnd               -hold 0 -full 0
//	awRead                  -n 50000 -x 30 -loss 3 -maxloss 4
//	awRebuildE              disable awRebuild too
//	cWhole                  very rare; a model test of the library's merged log covers it
//	pEpoch                  no violation is known; a test of the library's package write covers it
//	pEarlier                no violation is known; a test of the library's package commit covers it
//	xPartEpoch              very rare; races_test.go spells out its race
//	fEpoch                  no violation is known; a test of the library's merged log covers it
//	xAbortEpoch             no violation is known; mMarkEpoch shows the same guard on another request
func TestRulesAreNeeded(t *testing.T) {
	tier.Set(t, tier.Long)
	for rule, violation := range map[string]string{
		"sCount":     "",
		"sLock":      "",
		"sSlot":      "",
		"noFence":    "",
		"xStale":     "",
		"xFirstPart": "W=",
		"xClaimRead": "replay",
		"xNoDecLook": "",
		"xNote":      "",
		"xPins":      "",
		"xLowest":    "W=",

		// Ranges beside locked slots.
		"awExclLock":  "replay",
		"xQuiet":      "replay",
		"xSeeLocks":   "replay",
		"xSeeRelease": "replay",

		// Proofs.
		"pPin":       "replay",
		"pSlot":      "replay",
		"pClock":     "replay",
		"pAwait":     "replay",
		"pWave":      "replay",
		"pOvertaken": "replay",
		"pWritten":   "replay",
		"pSame":      "replay",
		"pClosed":    "replay",
		"pUnchanged": "replay",
		"pProved":    "replay",
		"pSpared":    "replay",

		// Premises of two-phase commits.
		"tRead":      "replay",
		"tClock":     "replay",
		"tLower":     "replay",
		"tLock":      "replay",
		"tHolder":    "replay",
		"tWhole":     "replay",
		"tAborted":   "replay",
		"tAbsent":    "replay",
		"tFrom":      "replay",
		"tWave":      "replay",
		"tAgain":     "replay",
		"tPin":       "replay",
		"tPinFree":   "replay",
		"tPinClock":  "replay",
		"tPinAbsent": "replay",

		// Early releases.
		"eClock":    "replay",
		"eAfter":    "replay",
		"eOnce":     "replay",
		"eBranches": "replay",
		"eWhole":    "replay",
		"eKeep":     "before its parts",

		// Clock ownership.
		"hCompare": "",
		"hStop":    "",
		"hLast":    "",
		"hHand":    "",
		"hOnce":    "",
		"hEnd":     "",
		"hAll":     "",
		"hFence":   "real time",
		"hProve":   "real time",

		// Fast gets.
		"bFree":  "replay",
		"bParts": "replay",

		// Speculative reads.
		"gUnchanged": "replay",
		"gClosed":    "replay",
		"gBegan":     "replay",
		"gRanges":    "replay",

		// Manifests.
		"mOuter":     "",
		"mOneName":   "",
		"mLower":     "for a foreign write",
		"mSweep":     "for a foreign write",
		"mClockDown": "clock record",
		"xPartClk":   "clock record",
		"xAbortClk":  "clock record",
		"awDecClk":   "clock record",
		"awClkRef":   "clock record",
		"mCarryW":    "replay",
		"mNames":     "",
		"mSkip":      "continues past the foreign revision",
		"mLearnRev":  "replay",
		"mOwn":       "replay",
		"mOldEntry":  "replay",

		// Sources and watchers.
		"mHeader":   "watcher",
		"mFragment": "watcher",
		"mProgress": "watcher",
		"mEarly":    "",
		"mProof":    "watcher",
		"mCreated":  "watcher",
		"mOrder":    "watcher",
		"mCut":      "watcher",
		"mDrain":    "watcher",
		"mCover":    "watcher",
		"mJoin":     "watcher",
		"mAsk":      "watchers behind: true",
		"mFuture":   "watchers behind: true",
		"mReplay":   "watchers behind: true",
		"mGone":     "watcher",

		// Unavailable members.
		"cRange": "liveness",
		"cFence": "",
		"cPart":  "",
		"cLock":  "",

		// Full members.
		"fRefused": "W=",
		"fEvery":   "W=",
		"fOwn":     "W=",
		"fReach":   "",
		"fCompact": "full members keep a new process from reading",
		"fMembers": "all members",
		"fKeep":    "all members",
		"fCover":   "W=",

		// Snapshots.
		"mTail":        "replay",
		"mTailR":       "replay",
		"mHi":          "replay",
		"mStaleRecord": "replay",
		"mOwnTail":     "replay",
	} {
		t.Run(rule, func(t *testing.T) {
			c := mutate(rules[rule], settings(), 1, 5000)
			t.Logf("seed %d: %s", c.seeds, c.violation)
			if c.violation == "" || !strings.Contains(c.violation, violation) {
				t.Errorf("after %d seeds: %q, want a violation that contains %q", c.seeds, c.violation, violation)
			}
		})
	}
}
