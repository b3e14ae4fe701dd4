package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestARunIsResumed(t *testing.T) {
	file := filepath.Join(t.TempDir(), "bin", "journal.json")
	for _, step := range []struct {
		commit                        string
		resume                        bool
		fails, interrupted, shortened string // parts
		ran, table                    string
	}{
		{commit: "one", fails: "b", ran: "abc", table: `a +passed .*one\nb +FAILED .*one\nc +passed .*one`},
		{commit: "two", resume: true, shortened: "b", ran: "b", table: `b +passed in part .*two`},
		{commit: "two", resume: true, ran: "b", table: `a +passed .*one\nb +passed  .*two\nc +passed .*one`},
		{commit: "two", resume: true, ran: "", table: `a +passed .*one`},
		// A new run does not inherit what has passed in the last.
		{commit: "three", interrupted: "b", ran: "ab", table: `a +passed .*three\nb +not run .*\nc +not run`},
		{commit: "three", resume: true, ran: "bc", table: `c +passed .*three`},
	} {
		var jobs []job
		for _, name := range []string{"a", "b", "c"} {
			jobs = append(jobs, job{part: part{name: name}, whole: name != step.shortened})
		}
		journal, err := openJournal(file, step.commit)
		require.NoError(t, err)
		ctx, interrupt := context.WithCancel(t.Context())
		var ran, table strings.Builder
		err = journal.run(ctx, jobs, step.resume, func(_ context.Context, j job) error {
			ran.WriteString(j.part.name)
			switch j.part.name {
			case step.fails:
				return errors.New("not every test passed")
			case step.interrupted:
				interrupt()
			}
			return nil
		})
		interrupt()
		require.Equal(t, step.fails != "" || step.interrupted != "", err != nil, "%+v: %v", step, err)
		require.Equal(t, step.ran, ran.String(), "%+v", step)
		require.NoError(t, journal.print(&table, jobs))
		require.Regexp(t, step.table, table.String())
	}
}

func TestAnotherFileIsNoJournal(t *testing.T) {
	file := filepath.Join(t.TempDir(), "notes")
	require.NoError(t, os.WriteFile(file, []byte("text"), 0o600))
	_, err := openJournal(file, "one")
	require.ErrorContains(t, err, file)
}
