package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"text/tabwriter"
	"time"
)

// journal keeps the last outcome of each part in a file, so that a run can be resumed.
type journal struct {
	file     string
	commit   string             // that is being tested
	outcomes map[string]outcome // by part
}

type outcome struct {
	Result   result
	Duration time.Duration
	Commit   string
}

type result string

const (
	passed       result = "passed"
	passedInPart result = "passed in part"
	failed       result = "FAILED"
)

func openJournal(file, commit string) (*journal, error) {
	j := &journal{file: file, commit: commit, outcomes: map[string]outcome{}}
	text, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		// After a run with sudo, an unreadable directory would fail the user's go build ./...
		return j, os.MkdirAll(filepath.Dir(file), 0o755)
	}
	if err == nil {
		err = json.Unmarshal(text, &j.outcomes)
	}
	if err != nil {
		return nil, fmt.Errorf("reading the journal %s: %w", file, err)
	}
	return j, nil
}

func (j *journal) save() error {
	text, err := json.MarshalIndent(j.outcomes, "", "  ")
	if err != nil {
		return err
	}
	if err := os.WriteFile(j.file+".new", text, 0o644); err != nil {
		return err
	}
	return os.Rename(j.file+".new", j.file)
}

// run executes the jobs and records their outcomes. With resume, it skips the parts
// that have passed, at whichever commit.
func (j *journal) run(ctx context.Context, jobs []job, resume bool, execute func(context.Context, job) error) error {
	if resume {
		jobs = slices.DeleteFunc(slices.Clone(jobs), func(next job) bool { return j.outcomes[next.part.name].Result == passed })
	}
	// Earlier outcomes go first. Otherwise they would count for this run once it is resumed.
	for _, next := range jobs {
		delete(j.outcomes, next.part.name)
	}
	if err := j.save(); err != nil {
		return err
	}
	return runJobs(ctx, jobs, func(ctx context.Context, next job) error {
		began := time.Now()
		err := execute(ctx, next)
		if ctx.Err() != nil {
			return err
		}
		o := outcome{Result: passed, Duration: time.Since(began).Round(time.Second), Commit: j.commit}
		switch {
		case err != nil:
			o.Result = failed
		case !next.whole:
			o.Result = passedInPart
		}
		j.outcomes[next.part.name] = o
		return errors.Join(err, j.save())
	})
}

// print writes a table of the jobs' outcomes.
func (j *journal) print(out io.Writer, jobs []job) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "\nPART\tRESULT\tDURATION\tUSUALLY\tCOMMIT")
	for _, planned := range jobs {
		p := planned.part
		if o, ok := j.outcomes[p.name]; ok {
			fmt.Fprintf(w, "%s\t%s\t%s\t%dm\t%s\n", p.name, o.Result, o.Duration, p.minutes, o.Commit)
		} else {
			fmt.Fprintf(w, "%s\tnot run\t\t%dm\t\n", p.name, p.minutes)
		}
	}
	return w.Flush()
}
