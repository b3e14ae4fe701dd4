package watch

import (
	"math/rand/v2"
	"time"

	"go.uber.org/zap"
)

// Options configures a hub. The zero value gives etcd's defaults.
type Options struct {
	// MaxRequestBytes is the size at which responses are split: between
	// revisions for all watchers, and into fragments for those that request it.
	// The default is 1.5 MiB.
	MaxRequestBytes int
	// QueueBytes limits the size of the events in one stream's queue. The
	// default is 4 MiB.
	QueueBytes int
	// TotalQueueBytes limits the size of the events in all queues. The default is
	// 64 MiB.
	TotalQueueBytes int
	// ProgressInterval is the time between notifications to an idle watcher
	// with progress_notify. Jitter adds up to a tenth. The default is 10
	// minutes.
	ProgressInterval time.Duration
	// Leaders implements clientv3.WithRequireLeader. If it is nil, that option
	// has no effect.
	Leaders Leaders
	// Logger logs failures to read history. The default discards them.
	Logger *zap.Logger
}

func (o Options) withDefaults() Options {
	if o.MaxRequestBytes <= 0 {
		o.MaxRequestBytes = 3 << 19
	}
	if o.QueueBytes <= 0 {
		o.QueueBytes = 4 << 20
	}
	if o.TotalQueueBytes <= 0 {
		o.TotalQueueBytes = 64 << 20
	}
	if o.ProgressInterval <= 0 {
		o.ProgressInterval = 10 * time.Minute
	}
	if o.Logger == nil {
		o.Logger = zap.NewNop()
	}
	return o
}

// progressInterval returns a stream's interval, with jitter to spread out
// streams that started together.
func (o Options) progressInterval() time.Duration {
	return o.ProgressInterval + rand.N(o.ProgressInterval/10+1)
}
