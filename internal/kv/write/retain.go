package write

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// retain prevents a compaction from removing the revisions that the transaction must read to
// build its response after it has committed; see read.Retention. known says which results the
// next attempt's commit will provide without such reads. retain must be called before that
// attempt takes a stamp. It does nothing if the commit provides the whole response.
func (t *transaction) retain(ctx context.Context, known translate.Known) error {
	if t.retained.Lapsed() {
		t.retainedSteps = 0
	}
	steps := t.fullPlan.MayReplay(known)
	if len(steps) <= t.retainedSteps {
		return nil
	}
	waiting, done := t.writer.cfg.Cross.UntilFull(ctx, t.fullPlan)
	retained, err := t.writer.cfg.Reads.Retain(waiting, steps)
	t.retained.Release()
	t.retained = retained
	t.retainedSteps = len(steps)
	return done(err)
}
