package advice

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// Text returns the advice for people: the verdict, the evidence, the assumptions, and
// what to do. The rules come last.
func (a *Advice) Text() string {
	var text strings.Builder
	table := func(t cli.Table) {
		if len(t.Rows) > 0 {
			text.WriteString("\n")
			_ = t.Write(&text) // a Builder does not fail
		}
	}
	bullets := func(title string, items []string) {
		if len(items) > 0 {
			fmt.Fprintf(&text, "\n%s:\n- %s\n", title, strings.Join(items, "\n- "))
		}
	}
	fmt.Fprintln(&text, a.Verdict)
	table(a.etcdTable())
	table(a.resourceTable())
	table(shareTable("MEMBER", a.Current))
	bullets("Assumptions", a.Assumptions)
	bullets("Notes", a.Notes)
	bullets("What to do", a.stepTexts())
	if a.Layout != nil {
		table(shareTable("PREDICTED", a.Layout.Members))
		if a.Layout.Spanning != nil {
			fmt.Fprint(&text, "\n", a.Layout.Spanning.text())
		}
		fmt.Fprint(&text, "\n", a.Layout.YAML)
	}
	return text.String()
}

func (a *Advice) stepTexts() (texts []string) {
	for _, s := range a.Steps {
		if s.Etcd != "" && len(a.Etcds) > 1 {
			s.How = fmt.Sprintf("%q: %s", s.Etcd, s.How)
		}
		texts = append(texts, s.How)
	}
	return texts
}

const unknown = "?"

func sizeIfKnown(bytes int64) string {
	switch {
	case bytes < 0:
		return "none"
	case bytes == 0:
		return unknown
	}
	return size(float64(bytes))
}

func (a *Advice) etcdTable() cli.Table {
	t := cli.Table{Header: []string{"ETCD", "DB SIZE", "IN USE", "NEEDS", "QUOTA", "WRITTEN", "SYNC P99", "SYNCING", "COMMITTING"}}
	for _, e := range a.Etcds {
		written, p99, syncing, committing := unknown, unknown, unknown, unknown
		if e.Seconds > 0 {
			written = size(e.Written) + "/s"
		}
		if e.Disk != nil {
			p99 = milliseconds(e.Disk.P99)
			syncing = percent(e.Disk.Busy)
		}
		if e.Disk != nil && e.Disk.Commit > 0 {
			committing = percent(e.Disk.Committing)
		}
		t.Rows = append(t.Rows, []string{
			e.Name, sizeIfKnown(e.Size), sizeIfKnown(e.InUse), size(e.Needs), sizeIfKnown(e.Quota), written, p99, syncing, committing,
		})
	}
	return t
}

func (a *Advice) resourceTable() cli.Table {
	var total Usage
	for _, e := range a.Etcds {
		total.add(e.Usage)
	}
	t := cli.Table{Header: []string{"RESOURCE", "BYTES", "HISTORY", "NEEDS", "SHARE"}}
	for _, r := range a.Resources {
		t.Rows = append(t.Rows,
			[]string{strconv.Quote(string(r.Prefix)), size(r.Bytes), size(r.History), size(r.Needs), cli.Bar(part(r.Needs, total.Needs))})
	}
	return t
}

func shareTable(title string, shares []Share) cli.Table {
	var written float64
	for _, s := range shares {
		written += s.OfWrites
	}
	t := cli.Table{Header: []string{title, "BYTES", "NEEDS", "SHARE OF BYTES", "SHARE OF WRITES"}}
	for _, s := range shares {
		writes := unknown
		if written > 0 {
			writes = cli.Bar(s.OfWrites)
		}
		t.Rows = append(t.Rows, []string{s.Member, size(s.Bytes), size(s.Needs), cli.Bar(s.OfBytes), writes})
	}
	return t
}
