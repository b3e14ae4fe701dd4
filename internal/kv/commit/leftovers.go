package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// markLeftovers marks the abandoned stamps that no queue has accepted. Close calls it once all
// queues have ended. Such stamps remain if the queue of a full member gives them up after the
// other queues have ended. Without the marks, other processes would have to fence off the
// stamps, and a full member refuses a fence.
func (p *Pipeline) markLeftovers() {
	byEpoch := map[int64][]int64{}
	for _, s := range p.takeUnmarked() {
		byEpoch[s.Epoch] = append(byEpoch[s.Epoch], s.Rev)
	}
	for epoch, stamps := range byEpoch {
		slices.Sort(stamps)
		marks := translate.Batch{Epoch: epoch, Closed: p.cfg.Closed(), Abandoned: slices.Compact(stamps)}
		for _, q := range p.queues {
			if p.aborted() || p.ctx.Err() != nil {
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
