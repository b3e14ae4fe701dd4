package connect

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file words timeouts: which step, which cluster, and which flag.

// timeoutError is a timeout that has been put into words.
type timeoutError struct {
	text  string
	cause error
}

func (e timeoutError) Error() string { return e.text }

// Unwrap returns the original error.
func (e timeoutError) Unwrap() error { return e.cause }

// isBareTimeout reports whether err is a timeout that names no step yet.
func isBareTimeout(err error) bool {
	_, isWorded := errors.AsType[timeoutError](err)
	return !isWorded && (errors.Is(err, context.DeadlineExceeded) || status.Code(err) == codes.DeadlineExceeded)
}

var (
	// contextEnded matches how Go and gRPC say that a context has ended.
	contextEnded = regexp.MustCompile(`(rpc error: code = \w+ desc = )?context (canceled|deadline exceeded)`)
	// lastError matches what a retry loop puts around the error of its last attempt.
	lastError = regexp.MustCompile(`no response \(last error: (.*)\)`)
	// clusterName matches how errors name a cluster.
	clusterName = regexp.MustCompile(`\b(coordinator|members? [^:]+):`)
)

// causeOf returns the text of a timeout, in which each layer has repeated that its
// context has ended, with that said once.
func causeOf(err error) string {
	text := contextEnded.ReplaceAllString(err.Error(), "no response")
	text = strings.ReplaceAll(text, " (no response)", "")
	return lastError.ReplaceAllString(text, "$1")
}

// TimedOut adds a step, such as "reading the keys", and advice to a timeout. It
// returns other errors unchanged, and those that name a step already.
func TimedOut(step, advice string, err error) error {
	if !isBareTimeout(err) {
		return err
	}
	return timeoutError{fmt.Sprintf("timed out while %s: %s; %s", step, causeOf(err), advice), err}
}

// FixedTimeoutAdvice is the advice for a step whose timeout has no flag.
const FixedTimeoutAdvice = "check that cluster's URL and load, and try again"

// DialTimeoutAdvice is the advice for a step that --dial-timeout limits.
func DialTimeoutAdvice(timeout time.Duration) string {
	return fmt.Sprintf("if the cluster is running but slow, raise --dial-timeout (now %s)", timeout)
}

// TimedOut is the function TimedOut for a step that --dial-timeout limits. If err
// names no cluster, it finds out which are slow. ctx must outlast the step.
func (c *Clusters) TimedOut(ctx context.Context, step string, err error) error {
	if ctx.Err() != nil || !isBareTimeout(err) {
		return err
	}
	advice := DialTimeoutAdvice(c.timeout)
	if !clusterName.MatchString(err.Error()) {
		advice = c.findSlow(ctx) + "; " + advice
	}
	return TimedOut(step, advice, err)
}

// findSlowTimeout limits how long findSlow delays an error.
const findSlowTimeout = time.Second

// findSlow reads from each cluster, and names those that fail, or else the slowest.
func (c *Clusters) findSlow(ctx context.Context) string {
	ctx, cancel := context.WithTimeout(ctx, findSlowTimeout)
	defer cancel()
	all := []metaetcd.Member{{Name: "the coordinator", Client: c.Coordinator}}
	for _, m := range c.Members {
		all = append(all, metaetcd.Member{Name: "member " + m.Name, Client: m.Client})
	}
	began := time.Now()
	took := make([]time.Duration, len(all))
	silent := make([]string, len(all))
	_ = syncutil.FanOutAll(len(all), func(i int) error {
		_, err := wire.KV(all[i].Client).Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyTopology), CountOnly: true})
		took[i] = time.Since(began)
		if err != nil {
			silent[i] = all[i].Name
		}
		return err
	})
	if silent = slices.DeleteFunc(silent, func(name string) bool { return name == "" }); len(silent) > 0 {
		return fmt.Sprintf("%s served no read within %s", strings.Join(silent, ", "), findSlowTimeout)
	}
	slowest := slices.Index(took, slices.Max(took))
	return fmt.Sprintf("all clusters respond now, and the slowest is %s with %s", all[slowest].Name, took[slowest].Round(time.Millisecond))
}
