package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// A client that has won an election compares its leader key in every write, and that key rarely
// changes. So the pipeline remembers the last stamp L at which each premise has held, and skips
// the proof if it can show that the premise still holds. That saves a round trip, and a commit
// on the key's member.
//
//  1. The premise holds just below the wave if no stamp between L and the wave has written the
//     key. Either there is no such stamp, or the log has closed them all and shows no such write.
//  2. From there on, the stamps belong to the wave, as in premise.go.
//  3. If no operation of the wave may write the key, the premise holds at the wave's last stamp,
//     which becomes L. A proof that was sent sets L in the same way once it has committed.
//
// For example, a wave has the stamps 20 to 22, and its proof of /leader commits. The next wave
// begins at 23, and needs no proof. If it begins at 26, it needs none once the log shows what the
// stamps 23 to 25 have written. A wave never waits for the log, but sends the proof instead.
//
// A proof also raises a slot clock, so that no delayed write with a lower stamp can change the key.
// A skipped proof need not do that, because step 1 shows that no such write is outstanding.
// L counts only in its own epoch, because the next epoch may allocate the same numbers again.
//
// A proof gets its stamp before the pipeline knows where the wave begins. If the proof is skipped,
// the batch of the guarded write marks that stamp as abandoned.

// MaxRememberedKeyLen is the length of the longest key for which the pipeline remembers that a
// premise has held. A premise with a longer key needs a proof in every wave.
const MaxRememberedKeyLen = 1024

// maxRemembered limits the number of remembered premises, whose keys thus take at most 1 MiB.
const maxRemembered = 1024

// heldPremise records that, at the stamp at, a key's mod revision on its member was memberMod.
// That revision is 0 if the key was absent.
type heldPremise struct {
	memberMod int64
	at        Stamp
}

// skipProofs finds the proofs of a stamped wave whose premises are known to hold, and removes them
// from the operations that wait for them. It returns the other proofs, which must be sent. written
// holds the keys that the wave may write, and last is the wave's last stamp.
func (p *Pipeline) skipProofs(proofs []proof, wave [][]*Op, written map[keyHash]bool, last Stamp) (needed []proof) {
	if len(proofs) == 0 {
		return nil
	}
	before := proofs[0].stamp - 1
	for _, pr := range proofs {
		pr.skipped = p.stillHolds(pr, before)
		if pr.skipped {
			pr.neededBy.unused = append(pr.neededBy.unused, Stamp{pr.stamp, pr.epoch})
		} else {
			needed = append(needed, pr)
		}
		if !written[hashOf(pr.premise.Key)] {
			p.remember(pr, last)
		}
	}
	for _, ops := range wave {
		for _, op := range ops {
			op.proofs = slices.DeleteFunc(op.proofs, func(pr proof) bool { return pr.skipped })
		}
	}
	return needed
}

// stillHolds reports whether a proof's premise is known to hold at the stamp before its wave.
func (p *Pipeline) stillHolds(pr proof, before int64) bool {
	held, found := p.remembered.Get(string(pr.premise.Key))
	if !found || held.memberMod != pr.premise.State.MemberMod || held.at.Epoch != pr.epoch {
		return false
	}
	if held.at.Rev != before && !p.cfg.Unchanged(pr.premise.Member, pr.premise.Key, held.at.Rev, before) {
		return false
	}
	// Call NeedsProof last. The log may advance during the checks above, and the answer must be
	// based on at least the events that those checks have seen.
	return !p.cfg.NeedsProof(*pr.premise)
}

// remember records that a premise holds at a stamp: at once if its proof is skipped, and otherwise
// when the proof commits.
func (p *Pipeline) remember(pr proof, at Stamp) {
	if len(pr.premise.Key) > MaxRememberedKeyLen {
		return
	}
	key := string(pr.premise.Key)
	held := heldPremise{pr.premise.State.MemberMod, at}
	if pr.skipped {
		p.remembered.Add(key, held)
		return
	}
	pr.OnOutcome = func(_ int64, o translate.Outcome) {
		if o.Committed {
			p.remembered.Add(key, held)
		}
	}
}
