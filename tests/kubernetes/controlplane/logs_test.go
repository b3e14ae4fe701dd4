package controlplane_test

import (
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

var (
	// linkedError matches the library's errors in klog's format, which include its warnings.
	linkedError = regexp.MustCompile(`(?m)^E\d{4} .* logger="metaetcd.*$`)
	serveError  = regexp.MustCompile(`(?m)^.*"level":"error".*$`)
	// failedWatch matches what an API server logs when its store ends a watch.
	failedWatch  = regexp.MustCompile(`watch chan error`)
	brokenStream = regexp.MustCompile(`a member's stream broke.* member="(\w+)"`)
)

// assertNoErrorLogs checks all that metaetcd has logged, also before restarts. It ignores
// Kubernetes' own errors, such as those of a request that its client has canceled.
func (w *world) assertNoErrorLogs(t *testing.T) {
	t.Helper()
	for i, s := range w.plane.Servers {
		if w.serve != "" {
			assert.Empty(t, serveError.FindAllString(w.serves[i].Output(), -1), "serve %d", i)
			continue
		}
		assert.Empty(t, linkedError.FindAllString(s.Output(), -1), "server %d", i)
	}
}

// hangMemberOfPods checks that the watch cache of pods does not spin while a member
// that holds nothing else is silent, and that no other member's stream breaks.
func (w *world) hangMemberOfPods(t *testing.T) {
	if w.serve != "" {
		return // Over gRPC, a stream checks for leaders only once a second.
	}
	const outage = 20 * time.Second
	member, server := w.memberOf(t, pods.prefix), w.plane.Servers[0]
	began := time.Now()
	before := server.Output()
	member.Cut()
	time.Sleep(outage)
	logged := strings.TrimPrefix(server.Output(), before)
	seconds := int(time.Since(began).Seconds())
	member.Heal()

	failed := len(failedWatch.FindAllString(logged, -1))
	t.Logf("%d watches failed in %d s", failed, seconds)
	assert.Positive(t, failed)
	assert.LessOrEqual(t, failed, seconds)
	assert.Regexp(t, linkedError, logged, "assertNoErrorLogs would miss an error")
	assert.Regexp(t, brokenStream, logged)
	for _, broken := range brokenStream.FindAllStringSubmatch(logged, -1) {
		assert.True(t, w.etcds[broken[1]] == member, broken[0])
	}
}
