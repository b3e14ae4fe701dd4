package write

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// retain makes sure that no compaction can take the transaction's response away once it has
// committed; see read.Retention. known is what the next attempt's commit will provide. retain
// must be called before that attempt takes a stamp. It does nothing for a transaction whose
// commit provides the whole response.
func (t *transaction) retain(ctx context.Context, known translate.Known) error {
	if t.retained.Lapsed() {
		t.retainedSteps = 0
	}
	steps := t.whole.MayReplay(known)
	if len(steps) <= t.retainedSteps {
		return nil
	}
	waiting, done := t.writer.cfg.Cross.UntilFull(ctx, t.whole)
	retained, err := t.writer.cfg.Reads.Retain(waiting, steps)
	t.retained.Release()
	t.retained = retained
	t.retainedSteps = len(steps)
	return done(err)
}
