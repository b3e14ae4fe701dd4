package engine

import "github.com/metaetcd/metaetcd/internal/etcd/wire"

// ServersOf returns the servers of one of e's members, or of its coordinator if the
// name is empty.
func (e *Engine) ServersOf(member string) *wire.Servers { return e.clusters[member].Servers }
