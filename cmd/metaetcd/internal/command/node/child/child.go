package child

import (
	"bufio"
	"bytes"
	"cmp"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

const (
	// MaxDelay limits the wait of a child that keeps exiting, which doubles each time.
	MaxDelay = 16 * time.Second
	// A child that has run for stableTime starts again at once.
	stableTime = 30 * time.Second
	// StopTime is how long a child has to exit before it is killed.
	StopTime = 15 * time.Second
)

// Program is a child that the node keeps running. It is not safe for concurrent use.
type Program struct {
	name   string
	output io.Writer
	lg     *zap.Logger
	exits  prometheus.Counter

	// The caller may change these before the first Start.
	LongestDelay time.Duration   // between two starts
	Environment  func() []string // returns the variables for each start

	process   *process // nil unless it was running when last asked
	delay     time.Duration
	notBefore time.Time
	exitsSoon int    // in a row
	blames    int    // how many of the last exits have blamed the data
	damage    string // the words of the last one
}

// New returns a child that has not started yet, with the settings for an etcd. Its
// lines go to output with its name, and exits counts its exits.
func New(name string, output io.Writer, lg *zap.Logger, exits prometheus.Counter) *Program {
	return &Program{name: name, output: output, lg: lg, exits: exits, LongestDelay: MaxDelay, Environment: etcdEnvironment}
}

// process is one run of a child.
type process struct {
	*os.Process
	began  time.Time
	done   chan struct{}
	err    error // why it has exited; set before done is closed, like damage
	damage string
}

// fatalLine matches a line with which etcd ends: a Go panic, or a panic or fatal
// entry of etcd's logger in either format. Other lines can quote a user's key.
var fatalLine = regexp.MustCompile(`^(panic: |\{"level":"(panic|fatal)"|\S+\t(panic|fatal)\t)`)

// damageWords are those with which etcd, raft and bbolt blame the data. Other causes,
// like a full disk, would remain after the data was given up.
var damageWords = regexp.MustCompile(strings.Join([]string{
	`tocommit\(\d+\) is out of range`,               // the log has gone back
	`adjusted commit index \d+ exceeds`,             // the log is older than the database, which only a forced etcd checks
	`crc mismatch`, `max entry size limit exceeded`, // the log
	`snapshot file doesn't exist`, `failed to find database snapshot`, // the database is older than the log
	`invalid database`, `checksum error`, `file size too small`, `freepages: failed`,
	`Page expected to be`, `page \d+ already freed`, `invalid page type`, `has unexpected type/flags`,
}, "|"))

// damageIn returns the words with which a line of etcd's output blames the data, or "".
func damageIn(line []byte) string {
	if !fatalLine.Match(line) {
		return ""
	}
	return string(damageWords.Find(line))
}

// Running reports whether the child runs, and notes if it has exited.
func (c *Program) Running() bool {
	if c.process == nil {
		return false
	}
	select {
	case <-c.process.done:
		c.failed(c.process)
		c.process = nil
		return false
	default:
		return true
	}
}

func (c *Program) failed(p *process) {
	c.delay = min(max(2*c.delay, time.Second), c.LongestDelay)
	if time.Since(p.began) > stableTime {
		c.delay, c.exitsSoon = 0, 0 // blames go on counting: a large database takes long to load, and to fail
	}
	c.exitsSoon++
	c.blames++
	if c.damage = p.damage; c.damage == "" {
		c.blames = 0
	}
	c.notBefore = time.Now().Add(c.delay)
	c.exits.Inc()
	c.lg.Warn("a child has exited", zap.String("child", c.name), zap.Error(p.err), zap.Duration("delay", c.delay))
}

// ResetExits forgets the exits so far, which say nothing about the next run.
func (c *Program) ResetExits() { c.exitsSoon, c.blames = 0, 0 }

// IsStable reports whether the child has been running for longer than stableTime.
func (c *Program) IsStable() bool { return c.Running() && time.Since(c.process.began) > stableTime }

// Condition returns what the child's exits say about it.
func (c *Program) Condition() rules.Condition {
	if c.IsStable() {
		c.exitsSoon = 0
	}
	now := rules.Condition{Started: c.Running(), Exits: c.exitsSoon}
	if c.blames >= rules.MaxExits {
		now.Damage = c.damage
	}
	return now
}

// Due reports whether the child may be started now.
func (c *Program) Due() bool { return !c.Running() && !time.Now().Before(c.notBefore) }

// Start starts the child if it is due. A failure counts as an exit.
func (c *Program) Start(argv []string) {
	if !c.Due() {
		return
	}
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Env, cmd.SysProcAttr = c.Environment(), childAttributes()
	p, started := &process{began: time.Now(), done: make(chan struct{})}, make(chan error)
	go func() {
		// The kernel kills the child when the thread that has started it ends.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		output, err := cmd.StdoutPipe()
		if err == nil {
			cmd.Stderr = cmd.Stdout
			err = cmd.Start()
		}
		started <- err
		if err != nil {
			return
		}
		p.damage = c.forward(output)
		p.err = cmd.Wait()
		close(p.done)
	}()
	if err := <-started; err != nil {
		p.err = err
		c.failed(p)
		return
	}
	p.Process, c.process = cmd.Process, p
}

// forward copies the child's output, and adds its name to each line. It returns
// the last damageWords.
func (c *Program) forward(output io.Reader) (damage string) {
	for lines := bufio.NewReader(output); ; {
		line, err := lines.ReadBytes('\n')
		damage = cmp.Or(damageIn(line), damage)
		if fields, isJSON := bytes.CutPrefix(line, []byte(`{"`)); isJSON {
			fmt.Fprintf(c.output, `{"child":%s,"%s`, strconv.Quote(c.name), fields)
		} else if len(line) > 0 {
			fmt.Fprintf(c.output, "%s: %s\n", c.name, bytes.TrimSuffix(line, []byte("\n")))
		}
		if err != nil {
			return damage
		}
	}
}

// Stop ends the child, and kills it after the grace period.
func (c *Program) Stop(grace time.Duration) {
	if !c.Running() {
		return
	}
	p := c.process
	_ = p.Signal(syscall.SIGTERM) // it may have exited just now
	kill := time.AfterFunc(grace, func() { _ = p.Kill() })
	<-p.done
	kill.Stop()
	c.process = nil
}

// Kill ends the child at once, which counts as an exit.
func (c *Program) Kill(cause error) {
	if c.Running() {
		began := c.process.began
		c.Stop(0)
		c.failed(&process{began: began, err: cause})
	}
}

// Environment omits the variables that are meant for the node, or for another
// etcd on this host.
func Environment() []string {
	return slices.DeleteFunc(os.Environ(), func(variable string) bool {
		name, _, _ := strings.Cut(variable, "=")
		forEtcd := strings.HasPrefix(name, "ETCD_") && name != "ETCD_UNSUPPORTED_ARCH"
		return forEtcd || name == "METAETCD_LISTEN_METRICS_URLS" || name == "NOTIFY_SOCKET"
	})
}

// etcdEnvironment also omits the proxy for the way out, to which etcd would send the
// traffic for its peers.
func etcdEnvironment() []string {
	return slices.DeleteFunc(Environment(), func(variable string) bool {
		name, _, _ := strings.Cut(variable, "=")
		return strings.EqualFold(name, "HTTP_PROXY") || strings.EqualFold(name, "HTTPS_PROXY")
	})
}
