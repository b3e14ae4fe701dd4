package main

import (
	"strings"
	"testing"
)

// few is how often the coordinator is lost at most: more often, and processes may need longer than a run lasts to come to an end.
const few = 2

func settings() Settings { return Settings{cross: 30, loss: 1, maxLoss: few, size: 1} }

// held are settings in which the clock changes hands.
func held() Settings {
	s := settings()
	s.hold = 100
	return s
}

func TestProtocolHolds(t *testing.T) {
	cross, rebuilt, watched := 0, 0, 0
	for seed := int64(1); seed <= 500; seed++ {
		w := run(seed, settings())
		if w.viol != "" {
			t.Fatalf("seed %d: %s", seed, w.viol)
		}
		rebuilt += w.rebuilds
		watched += w.watched
		for _, o := range w.landed {
			if o.cross {
				cross++
			}
		}
	}
	if cross == 0 || rebuilt == 0 || watched == 0 {
		t.Fatalf("%d transactions across members, %d rebuilt clocks, %d events for watchers: these runs show less than they should",
			cross, rebuilt, watched)
	}
}

// TestProtocolHoldsWithTheClockInHand has processes take the clock, give it back and end each other's epochs.
func TestProtocolHoldsWithTheClockInHand(t *testing.T) {
	taken, given, ended := 0, 0, 0
	for seed := int64(1); seed <= 500; seed++ {
		w := run(seed, held())
		if w.viol != "" {
			t.Fatalf("seed %d: %s", seed, w.viol)
		}
		taken, given, ended = taken+w.taken, given+w.given, ended+w.ended
	}
	if given < 100 || ended < 5 {
		t.Fatalf("the clock was taken %d times, given back %d times, and ended %d times: these runs show less than they should", taken, given, ended)
	}
}

// TestRulesAreNeeded takes rules away, one at a time, which not too many seeds show to be wrong.
func TestRulesAreNeeded(t *testing.T) {
	for rule, how := range map[string]string{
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

		// The clock in one process's hands.
		"hCompare": "",
		"hStop":    "",
		"hLast":    "",
		"hHand":    "",
		"hOnce":    "",
		"hEnd":     "",
		"hAll":     "",
		"hFence":   "real time",
		"hProve":   "real time",

		// Reads beside writes.
		"bFree":  "replay",
		"bParts": "replay",

		// Manifests.
		"mOuter":     "",
		"mOneName":   "",
		"mLower":     "for a foreign one",
		"mSweep":     "for a foreign one",
		"mClockDown": "clock record",
		"xPartEpoch": "clock record",
		"xPartClk":   "clock record",
		"xAbortClk":  "clock record",
		"awDecClk":   "clock record",
		"awClkRef":   "clock record",
		"mCarryW":    "replay",
		"mNames":     "",
		"mSkip":      "goes on behind the foreign revision",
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

		// Members that are away.
		"cRange": "liveness",
		"cFence": "",
		"cPart":  "",
		"cLock":  "",

		// Tails.
		"mTail":        "replay",
		"mTailR":       "replay",
		"mHi":          "replay",
		"mStaleRecord": "replay",
		"mOwnTail":     "replay",
	} {
		t.Run(rule, func(t *testing.T) {
			c := takeAway(rules[rule], settings(), 1, 5000)
			t.Logf("seed %d: %s", c.seeds, c.how)
			if c.how == "" || !strings.Contains(c.how, how) {
				t.Errorf("after %d seeds: %q, want what contains %q", c.seeds, c.how, how)
			}
		})
	}
}
