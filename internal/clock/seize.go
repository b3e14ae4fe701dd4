package clock

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Seize begins a freeze from any state of the members, without a coordinator. It
// needs all of them to be writable, and fails with ErrOvertaken if one changes
// its epoch meanwhile. The result has no note to thaw.
//
// No other freezer has the same epoch. Each member goes from the epoch that was
// read straight to the freeze that would end the next clock. So that clock never
// exists for a mover to end, and only one Seize can make that step.
//
// Seize calls between, unless it is nil, after it has read the epochs and before
// it raises any. If between ends the coordinator's clock, that has none for as
// long as the freeze lasts: a later clock would have changed an epoch.
func Seize(ctx context.Context, members []Member, between func(context.Context) error) (*Freeze, error) {
	c := &Clock{cfg: Config{Members: members}} // Only its requests to members are used.
	fences, err := c.readFencesIfWritable(ctx)
	if err == nil && between != nil {
		err = between(ctx)
	}
	if err != nil {
		return nil, err
	}
	var highest int64
	for _, read := range fences {
		highest = max(highest, read.epoch)
	}
	f := &Freeze{Epoch: format.FreezeEpoch(format.NextEpoch(highest)), c: c}
	err = c.eachMember(ctx, func(ctx context.Context, i int, m Member) error {
		for now := fences[i]; now.epoch == fences[i].epoch; {
			resp, err := m.KV.Txn(ctx, swapRequest(now, fence{epoch: f.Epoch, f: now.f}))
			if err != nil || resp.Succeeded {
				return err
			}
			if now, err = parseFence(resp.Responses[0].GetResponseRange()); err != nil {
				return err
			}
		}
		return ErrOvertaken
	})
	if err != nil {
		return nil, err
	}
	return f, nil
}
