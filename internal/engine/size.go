package engine

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// CheckSize checks whether a request of size bytes is too large for the members. It
// returns a member's error if every member that req needs refuses that size. req only
// determines the members, so its values may be missing.
func (e *Engine) CheckSize(ctx context.Context, req proto.Message, size int) (err error) {
	ctx, cancel := e.Stopper.WithContext(ctx)
	defer cancel()
	members, _ := e.needs(req)
	refused := make([]bool, len(e.Members))
	for _, i := range members {
		if refused[i] {
			continue
		}
		name := e.Members[i].Name
		err = wire.WithMember(name, e.clusters[name].CheckSize(ctx, size))
		refused[i] = wire.TooLarge(err)
		if !refused[i] {
			break
		}
	}
	return err
}
