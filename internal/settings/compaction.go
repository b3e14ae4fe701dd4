package settings

import (
	"errors"
	"math"
	"strconv"
	"time"
)

// The values of auto-compaction-mode.
const (
	periodicMode = "periodic"
	revisionMode = "revision"
)

func parseMode(text string) (string, error) {
	if text != periodicMode && text != revisionMode {
		return "", errors.New("want periodic or revision")
	}
	return text, nil
}

// retention is the value of auto-compaction-retention. At most one field is set.
type retention struct {
	number int64 // of hours or of revisions, depending on the mode
	period time.Duration
}

func parseRetention(text string) (retention, error) {
	if n, err := strconv.ParseInt(text, 10, 64); err == nil && n >= 0 {
		return retention{number: n}, nil
	}
	if d, err := time.ParseDuration(text); err == nil && d >= 0 {
		return retention{period: d}, nil
	}
	return retention{}, errors.New("want a duration like 30m, or a number of hours or revisions")
}

// in interprets the retention as etcd does, except that etcd takes a duration
// for as many revisions as it has nanoseconds.
func (r retention) in(mode string) (AutoCompaction, error) {
	switch {
	case mode == revisionMode && r.period != 0:
		return AutoCompaction{}, errors.New("auto-compaction-retention is a duration, but auto-compaction-mode revision needs a number")
	case mode == revisionMode:
		return AutoCompaction{Revisions: r.number}, nil
	case r.number > math.MaxInt64/int64(time.Hour):
		return AutoCompaction{}, errors.New("auto-compaction-retention is too many hours; for revisions, set auto-compaction-mode to revision")
	}
	return AutoCompaction{Period: r.period + time.Duration(r.number)*time.Hour}, nil
}
