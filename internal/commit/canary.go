package commit

import "github.com/metaetcd/metaetcd/internal/translate"

// blame finds out whether guards that only the canary has kept have refused operations of a reply. It comes before the flight writes anything
// else. Where the member does not tell, nothing is reported: the guards have done their work.
func (f *flight) blame(r reply) {
	sole := f.looks.sole
	if sole == nil || !sole.Canary {
		return
	}
	for i, out := range r.outs {
		if out.Landed || out.Fenced {
			continue
		}
		for _, guard := range r.ops[i].guarded.Spare {
			req := sole.Probe(guard, !out.Together)
			if req == nil {
				continue
			}
			resp, err := f.txn(f.waited(), req)
			if err != nil || !resp.Succeeded { // somebody else has written, which is reason enough
				return
			}
			if translate.Refuses(resp) {
				f.l.p.cfg.Canary(f.l.index, guard.Key)
			}
		}
	}
}
