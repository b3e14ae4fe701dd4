package engine

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// CheckSize returns a member's refusal if none of the members that req needs accepts a
// request of size bytes. req may lack its values.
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
		if refused[i] = wire.TooLarge(err); !refused[i] {
			break
		}
	}
	return err
}
