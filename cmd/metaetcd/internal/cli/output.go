package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/spf13/pflag"
)

// Output prints results in the format selected by -w.
type Output struct{ form string }

var forms = []string{"simple", "table", "json"}

// AddOutputFlag adds etcdctl's -w, --write-out.
func AddOutputFlag(fs *pflag.FlagSet) *Output {
	o := &Output{form: forms[0]}
	fs.VarP((*form)(&o.form), "write-out", "w", "output format: "+strings.Join(forms, ", "))
	return o
}

// Table is the human-readable form of a result.
type Table struct {
	Header []string
	Rows   [][]string
}

// Print writes result as one line of JSON, or writes the tables. The table
// format has headers and aligned columns; the simple format has comma-separated
// rows.
func (o *Output) Print(w io.Writer, result any, tables ...Table) error {
	if o.form == "json" {
		return json.NewEncoder(w).Encode(result)
	}
	for i, t := range tables {
		if o.form == "simple" {
			for _, row := range t.Rows {
				fmt.Fprintln(w, strings.Join(row, ", "))
			}
			continue
		}
		if i > 0 {
			fmt.Fprintln(w)
		}
		tw := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
		for _, row := range append([][]string{t.Header}, t.Rows...) {
			fmt.Fprintln(tw, strings.Join(row, "\t"))
		}
		if err := tw.Flush(); err != nil {
			return err
		}
	}
	return nil
}

type form string

func (f *form) String() string { return string(*f) }
func (f *form) Type() string   { return "form" }

func (f *form) Set(s string) error {
	if !slices.Contains(forms, s) {
		return fmt.Errorf("want one of %s", strings.Join(forms, ", "))
	}
	*f = form(s)
	return nil
}
