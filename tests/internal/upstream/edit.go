package upstream

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// Replace replaces a text in a file. It fails unless the text occurs exactly once,
// so that a new version of the project cannot silently undo a patch.
func Replace(file, old, replacement string) error {
	text, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	if n := strings.Count(string(text), old); n != 1 {
		return fmt.Errorf("%s has the text %q %d times, not once: update the patch", file, old, n)
	}
	return os.WriteFile(file, []byte(strings.Replace(string(text), old, replacement, 1)), 0o600)
}

// AwaitWatchEvents patches a copy of k8s.io/apiserver, so that RunWatchSemantics waits
// for each expected event as long as the other storage tests do. The original waits
// for 150 ms, which even a plain etcd exceeds on a busy machine.
func AwaitWatchEvents(apiserver string) error {
	return Replace(filepath.Join(apiserver, "pkg/storage/testing/utils.go"),
		"time.After(150 * time.Millisecond)",
		"time.After(150*time.Millisecond + time.Duration(len(expectedEvents)-checkIndex)*wait.ForeverTestTimeout)")
}
