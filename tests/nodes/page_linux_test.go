package nodes

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// This file runs the procedures of the manual's page on nodes.

// procedure is a section of the page with numbered steps.
type procedure struct {
	*world
	steps []string // the text of each, after the section's introduction
	done  []bool
}

var (
	stepNumber   = regexp.MustCompile(`(?m)^\d+\. `)
	consoleBlock = regexp.MustCompile("(?s)```console\n(.*?)```")
	prompt       = regexp.MustCompile(`^(host-\d)\$ (.*)`)
)

// useNames makes the file call the hosts as the page does, now and when they are made.
func (w *world) useNames() {
	w.named = true
	each(w.hosts, (*host).register)
	w.configure("")
}

func (h *host) register() {
	h.name = h.id
	script(h.T, "echo $1 $2 >>/etc/hosts", h.ip, h.name)
}

func section(t *testing.T, heading string) string {
	page, err := os.ReadFile(filepath.Join(top, "docs", "operations", "node.md"))
	require.NoError(t, err)
	_, text, found := strings.Cut(string(page), "\n### "+heading+"\n")
	require.True(t, found, "the page has no section %q", heading)
	text, _, _ = strings.Cut(text, "\n#")
	return text
}

// An operator searches the page for the words of a message.
func TestPageQuotesTheMessagesOfTheNode(t *testing.T) {
	tier.Set(t, tier.CI)
	files, err := filepath.Glob(filepath.Join(top, "cmd", "metaetcd", "internal", "command", "node", "*.go"))
	require.NoError(t, err)
	require.NotEmpty(t, files)
	var source strings.Builder
	for _, path := range files {
		if !strings.HasSuffix(path, "_test.go") {
			text, err := os.ReadFile(path)
			require.NoError(t, err)
			source.Write(text)
		}
	}
	rows := regexp.MustCompile("(?m)^\\| `(.*?)` \\|").FindAllStringSubmatch(section(t, "What needs you"), -1)
	require.NotEmpty(t, rows)
	for _, row := range rows {
		if !strings.Contains(source.String(), row[1]) {
			t.Errorf("no message has the words %q", row[1])
		}
	}
}

// procedure finds a section. The test fails if it leaves out a step that has commands.
func (w *world) procedure(heading string) *procedure {
	p := &procedure{world: w, steps: stepNumber.Split(section(w.T, heading), -1)}
	p.done = make([]bool, len(p.steps))
	w.Cleanup(func() {
		for i, step := range p.steps {
			if !w.Failed() && !p.done[i] && consoleBlock.MatchString(step) {
				w.Errorf("step %d of %q is not tested", i, heading)
			}
		}
	})
	return p
}

// run runs the commands of a step. Pairs of words in renames change the page's hosts.
func (p *procedure) run(step int, renames ...string) {
	p.Helper()
	block := consoleBlock.FindStringSubmatch(p.steps[step])
	require.NotNil(p, block, "step %d has no commands", step)
	text := strings.NewReplacer(renames...).Replace(strings.ReplaceAll(block[1], "\\\n", ""))
	var lines []string
	for line := range strings.Lines(strings.TrimSpace(text)) {
		lines = append(lines, strings.Join(strings.Fields(line), " "))
	}
	for len(lines) > 0 {
		typed := prompt.FindStringSubmatch(lines[0])
		require.NotNil(p, typed, "%q has no prompt", lines[0])
		shown := lines[1:]
		if next := slices.IndexFunc(shown, prompt.MatchString); next >= 0 {
			shown = shown[:next]
		}
		i := slices.IndexFunc(p.machines, func(h *host) bool { return h.id == typed[1] })
		p.machines[i].enter(typed[2], shown)
		lines = lines[1+len(shown):]
	}
	p.done[step] = true
}

// enter runs a command on the host, and expects the lines that the page shows. It stands in
// for systemd and apt.
func (h *host) enter(line string, shown []string) {
	h.Helper()
	switch strings.TrimSuffix(line, " metaetcd-node") {
	case "systemctl start", "systemctl enable --now":
		h.start()
		return
	case "systemctl stop", "systemctl disable --now":
		h.stop()
		return
	case "systemctl restart":
		h.stop()
		h.start()
		return
	case "apt install ./metaetcd_*_linux_amd64.deb":
		h.release = ""
		return
	}
	var out string
	var err error
	defer func() { h.Logf("%s$ %s\n%s", h.id, line, out) }()
	if !strings.HasPrefix(line, "metaetcd node status ") {
		out, err = h.shell(line)
		require.NoError(h, err)
		require.True(h, resembles(out, shown), "the page shows:\n%s", strings.Join(shown, "\n"))
		return
	}
	// A status may be repeated. Unless the page shows another output, it must report no fault.
	h.await(fmt.Sprintf("the output %q", shown), func() bool {
		out, err = h.shell(line + " --write-out table") // as on a terminal
		return (err == nil || len(shown) > 0) && resembles(out, shown)
	})
}

// shell runs a line on the host, outside the node's unit.
func (h *host) shell(line string) (string, error) {
	paths := strings.NewReplacer("/etc/metaetcd", h.world.dir, "/var/lib/metaetcd", h.dir, "/root/authorities", h.path("pki", "authorities"))
	ctx, cancel := context.WithTimeout(h.Context(), longWait)
	defer cancel()
	text := "PATH=" + programDir + ":$PATH; " + paths.Replace(line)
	out, err := command(ctx, slices.Concat(h.prefix, []string{"sh", "-c", text})...).CombinedOutput()
	return string(out), err
}

var (
	figure = regexp.MustCompile(`(^| )[0-9a-f]*[0-9][0-9a-f]*\b`)
	role   = regexp.MustCompile(`leader|voter`)
)

// resembles reports whether an output has the shown lines, in their order. Figures, the width
// of columns and who leads may differ, and "…" stands for any text.
func resembles(output string, shown []string) bool {
	plain := func(line string) string {
		return role.ReplaceAllString(figure.ReplaceAllString(strings.Join(strings.Fields(line), " "), " N"), "voter")
	}
	shown = slices.DeleteFunc(slices.Clone(shown), func(line string) bool { return line == "…" })
	for line := range strings.Lines(output) {
		if len(shown) == 0 {
			break
		}
		pattern := strings.ReplaceAll(regexp.QuoteMeta(plain(shown[0])), "…", ".*")
		if regexp.MustCompile("^" + pattern + "$").MatchString(plain(line)) {
			shown = shown[1:]
		}
	}
	return len(shown) == 0
}
