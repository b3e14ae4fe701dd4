package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// markLeftovers marks the abandoned stamps that no queue has accepted, once all
// queues have ended. A full member gives its stamps back late, and refuses the fence
// that other processes would need in place of their marks.
func (p *Pipeline) markLeftovers() {
	byEpoch := map[int64][]int64{}
	for _, s := range p.takeUnmarked() {
		byEpoch[s.Epoch] = append(byEpoch[s.Epoch], s.Rev)
	}
	for epoch, stamps := range byEpoch {
		slices.Sort(stamps)
		marks := translate.Batch{Epoch: epoch, Closed: p.cfg.Closed(), Abandoned: slices.Compact(stamps)}
		for _, q := range p.queues {
			if p.stopped() || p.ctx.Err() != nil {
				return
			}
			_, err := q.member.Txn(p.ctx, marks.Request())
			if err == nil {
				break
			}
			if wire.IsFull(err) {
				p.recordAbandoned(epoch, marks.Abandoned)
			}
		}
	}
}
