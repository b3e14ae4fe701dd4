// Package audit writes the audit log of `metaetcd serve`: a line of JSON for each
// call that has changed something, may have done so, or was denied.
//
// # Invariants
//
//   - A line never contains a key's value, a password or a token. It has only the
//     fields that record.go picks, and includes an error's text only if that is one
//     of etcd's fixed messages.
//   - Keys and names are JSON strings, so they cannot forge a line or a field.
//   - The log never delays a request. It drops and counts what it cannot write.
package audit

import (
	"bytes"
	"encoding/json"
	"io"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
)

const (
	// maxLines and maxBytes limit the lines that wait to be written.
	maxLines = 1 << 15
	maxBytes = 8 << 20
	// batchBytes is the size from which a write takes no further lines.
	batchBytes = 64 << 10
	// closeTimeout limits how long Close waits for an output that blocks.
	closeTimeout = 5 * time.Second
	// warnInterval is the least time between two warnings of failed writes.
	warnInterval = 10 * time.Second
)

// Log is an audit log. It is safe for concurrent use.
type Log struct {
	out     io.Writer
	logger  *zap.Logger
	dropped prometheus.Counter

	lines   chan *record
	waiting atomic.Int64 // the size of lines
	closing chan struct{}
	closed  chan struct{}

	// Only run uses these.
	torn   bool // the output ends within a line
	warned time.Time
}

// New starts a log. The caller must call Close.
func New(out io.Writer, metrics prometheus.Registerer, lg *zap.Logger) *Log {
	l := &Log{
		out:    out,
		logger: lg,
		dropped: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "metaetcd_audit_dropped_total",
			Help: "Lines that are missing from the audit log, because its output was too slow or failed.",
		}),
		lines:   make(chan *record, maxLines),
		closing: make(chan struct{}),
		closed:  make(chan struct{}),
	}
	metrics.MustRegister(l.dropped)
	go l.run()
	return l
}

// Close writes the remaining lines.
func (l *Log) Close() {
	close(l.closing)
	select {
	case <-l.closed:
	case <-time.After(closeTimeout):
		l.logger.Warn("the audit log's output blocks; its last lines are lost", zap.Int("lines", len(l.lines)))
	}
}

// add queues a record of any size, unless the queue is full. It waits unencoded,
// because JSON's escapes can make a key six times as long.
func (l *Log) add(r *record) {
	if before := l.waiting.Add(r.size) - r.size; before < maxBytes {
		select {
		case l.lines <- r:
			return
		default:
		}
	}
	l.waiting.Add(-r.size)
	l.dropped.Inc()
}

func (l *Log) run() {
	defer close(l.closed)
	for {
		select {
		case first := <-l.lines:
			l.write(l.batchFrom(first))
		case <-l.closing:
			if len(l.lines) == 0 {
				return
			}
		}
	}
}

// batchFrom encodes a record, and some of those that wait behind it.
func (l *Log) batchFrom(r *record) []byte {
	var batch bytes.Buffer
	encoder := json.NewEncoder(&batch)
	encoder.SetEscapeHTML(false)
	for {
		_ = encoder.Encode(r) // it has only strings and numbers
		l.waiting.Add(-r.size)
		if batch.Len() >= batchBytes || len(l.lines) == 0 {
			return batch.Bytes()
		}
		r = <-l.lines
	}
}

// write writes whole lines. It first ends a line that a full disk has cut off.
func (l *Log) write(batch []byte) {
	var written int
	var err error
	if l.torn {
		_, err = io.WriteString(l.out, "\n")
	}
	if err == nil {
		written, err = l.out.Write(batch)
		l.torn = written > 0 && batch[written-1] != '\n'
	}
	if err == nil {
		return
	}
	l.dropped.Add(float64(bytes.Count(batch[written:], []byte("\n"))))
	if time.Since(l.warned) >= warnInterval {
		l.warned = time.Now()
		l.logger.Warn("failed to write the audit log", zap.Error(err))
	}
}
