// Command run runs the parts of CONTRIBUTING.md. It finds the tests of every
// module, and fails if one that belongs to a part fails, is skipped or does not
// run.
//
//	go run ./tests/run quick
//	go run ./tests/run -run 'integration TestBank' slow
//	go run ./tests/run -list weekly
//	go run ./tests/run -journal bin/journal.json -resume weekly
//
// It takes the names of the parts in parts.go, and of these groups:
//
//   - nightly: the parts of each night
//   - weekly: all parts that CI does not run
//   - untimed: weekly without the timed benchmarks, which is what a release must pass
//   - long, tools, root, debian, bench: the parts of that tier
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:], os.Stdout)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

type runner struct {
	root     string
	out      io.Writer
	parallel int
	timeout  time.Duration
	verbose  bool
	slowest  int
}

// job is a part, with those of its tests that will run.
type job struct {
	part  part
	tests []test
	whole bool // they are all of its tests
}

func run(ctx context.Context, args []string, out io.Writer) error {
	r := &runner{out: out}
	fs := flag.NewFlagSet("run", flag.ContinueOnError)
	only := fs.String("run", "", "only the tests whose directory and name, with a space between, match this `regexp`")
	list := fs.Bool("list", false, "print the part, directory and name of each test, and run nothing")
	journalFile := fs.String("journal", "", "record each part's result in this `file`, and end with a table of them")
	resume := fs.Bool("resume", false, "skip the parts that have passed according to the journal")
	// Tests on real servers spend much of their time waiting, so the default is
	// above the number of cores that CI has.
	fs.IntVar(&r.parallel, "p", 4, "how many packages are tested at once")
	fs.DurationVar(&r.timeout, "timeout", time.Hour, "for each package")
	fs.BoolVar(&r.verbose, "v", false, "show the output of tests that pass")
	fs.IntVar(&r.slowest, "slowest", 0, "name this many of the slowest tests")
	if err := fs.Parse(args); err != nil {
		return err
	}
	if *resume && *journalFile == "" {
		return errors.New("-resume needs -journal")
	}
	filter, err := regexp.Compile(*only)
	if err != nil {
		return err
	}
	if r.root, err = findRoot(ctx); err != nil {
		return err
	}
	jobs, err := r.plan(ctx, fs.Args(), filter)
	if err != nil {
		return err
	}
	if *list {
		for _, j := range jobs {
			for _, t := range j.tests {
				fmt.Fprintln(out, j.part.name, t)
			}
		}
		return nil
	}
	if *journalFile == "" {
		return runJobs(ctx, jobs, r.execute)
	}
	journal, err := openJournal(*journalFile, r.describeCommit(ctx))
	if err != nil {
		return err
	}
	err = journal.run(ctx, jobs, *resume, r.execute)
	return errors.Join(err, journal.print(out, jobs))
}

// runJobs continues after a job that fails, but not after an interrupt.
func runJobs(ctx context.Context, jobs []job, execute func(context.Context, job) error) error {
	var failures []error
	for _, j := range jobs {
		if err := execute(ctx, j); err != nil {
			failures = append(failures, fmt.Errorf("%s: %w", j.part.name, err))
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	return errors.Join(failures...)
}

// describeCommit returns the short hash of HEAD, marked if files have changed since.
func (r *runner) describeCommit(ctx context.Context) string {
	out, err := exec.CommandContext(ctx, "git", "-C", r.root, "describe", "--always", "--dirty", "--exclude=*").Output()
	if err != nil {
		return "unknown" // as in a source archive
	}
	return strings.TrimSpace(string(out))
}

// findRoot returns the directory of the workspace.
func findRoot(ctx context.Context) (string, error) {
	out, err := goOutput(ctx, ".", nil, "env", "GOWORK")
	if err != nil {
		return "", err
	}
	file := strings.TrimSpace(string(out))
	if !filepath.IsAbs(file) {
		return "", errors.New("this needs the repository's go.work: run it in a checkout, without GOWORK=off")
	}
	return filepath.Dir(file), nil
}

// plan returns a job for each named part that has tests which match the filter.
func (r *runner) plan(ctx context.Context, names []string, filter *regexp.Regexp) ([]job, error) {
	all, err := findTests(ctx, r.root)
	if err != nil {
		return nil, err
	}
	var jobs []job
	for _, name := range names {
		named := choose(parts, func(p part) bool { return p.isCalled(name) })
		if len(named) == 0 {
			return nil, fmt.Errorf("no part is called %q; %s", name, choices())
		}
		for _, p := range named {
			its := choose(all, p.has)
			if tests := choose(its, func(t test) bool { return filter.MatchString(t.String()) }); len(tests) > 0 {
				jobs = append(jobs, job{part: p, tests: tests, whole: len(tests) == len(its)})
			}
		}
	}
	if len(jobs) == 0 {
		return nil, fmt.Errorf("no test was chosen; %s", choices())
	}
	return jobs, nil
}

func choices() string {
	var names []string
	for _, p := range parts {
		names = append(names, p.name)
	}
	return "name nightly, weekly, untimed, a tier, or any of: " + strings.Join(names, " ")
}

func (r *runner) execute(ctx context.Context, j job) error {
	fmt.Fprintf(r.out, "== %s: %d tests\n", j.part.name, len(j.tests))
	began := time.Now()
	if j.part.make != "" {
		build := r.command(ctx, "", "make", "--no-print-directory", j.part.make)
		build.Stdout = r.out
		if err := build.Run(); err != nil {
			return fmt.Errorf("%s: %w", build, err)
		}
	}
	var modules []string
	for _, t := range j.tests {
		modules = appendNew(modules, t.pkg.module)
	}
	results := newResults(r.out, r.verbose || j.part.alone, j.tests)
	if j.whole && j.part.mode != nil {
		results.awaited = j.part.mode.mustLog
	}
	var failures []error
	for _, module := range modules {
		tests := choose(j.tests, func(t test) bool { return t.pkg.module == module })
		failures = append(failures, r.goTest(ctx, j.part, module, tests, results))
	}
	if !results.summarize(r.slowest) {
		failures = []error{errors.New("not every test passed")}
	}
	fmt.Fprintf(r.out, "== %s took %s\n", j.part.name, time.Since(began).Round(time.Second))
	return errors.Join(failures...)
}

// goTest runs tests of the workspace, or of one module outside it.
func (r *runner) goTest(ctx context.Context, p part, module string, tests []test, results *results) error {
	var names, packages []string
	for _, t := range tests {
		names = appendNew(names, t.name)
		packages = appendNew(packages, t.pkg.path)
	}
	parallel := r.parallel
	switch {
	case p.alone:
		parallel = 1
	case p.packagesAtOnce > 0:
		parallel = min(parallel, p.packagesAtOnce)
	}
	// make vet runs go vet, so the tests do not.
	args := []string{
		"test", "-json", "-vet=off", "-count=1", fmt.Sprint("-p=", parallel), fmt.Sprint("-timeout=", r.timeout),
		"-run=^(" + strings.Join(names, "|") + ")$",
	}
	m := cmp.Or(p.mode, &mode{})
	cmd := r.command(ctx, module, "go", slices.Concat(args, m.flags, packages)...)
	cmd.Env = slices.Concat(cmd.Environ(), m.env, []string{tier.Switch + "=" + string(p.tier)})
	if module != "" {
		cmd.Env = append(cmd.Env, "GOWORK=off")
	}
	events, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	results.read(events)
	return cmd.Wait()
}

// command returns a command that runs in a directory of the repository, and is
// interrupted, not killed, when ctx ends.
func (r *runner) command(ctx context.Context, dir, name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = filepath.Join(r.root, dir)
	cmd.Stderr = os.Stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	return cmd
}

func choose[T any](list []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(list), func(item T) bool { return !keep(item) })
}

func appendNew(list []string, item string) []string {
	if slices.Contains(list, item) {
		return list
	}
	return append(list, item)
}
