package damage

import (
	"fmt"
	"slices"
	"strings"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/runbook"
)

// Kind is a cause of damage. Its values are stored in witnesses, and label a
// metric.
type Kind string

// The kinds of damage.
const (
	Foreign    Kind = "foreign_write" // another client has put or deleted user keys
	BadRecords Kind = "bad_records"   // records are missing or malformed, or another client has written them
	GoneBack   Kind = "gone_back"     // the member has an earlier state than it had
	Empty      Kind = "empty"         // the member has no topology record
)

// Kinds lists all kinds.
var Kinds = []Kind{Foreign, BadRecords, GoneBack, Empty}

// Error describes the damage of a member. It is immutable.
type Error struct {
	Member string `json:"-"`
	Kind   Kind   `json:"kind"`
	// Revision is the first member revision that another client wrote, or 0 if
	// none is known.
	Revision int64 `json:"revision"`
	// Keys are the first few that the other client touched. More says that there
	// are others.
	Keys []format.QuotedKey `json:"keys,omitempty"`
	More bool               `json:"more,omitempty"`
	// Deletes says that the other client has deleted user keys.
	Deletes bool `json:"deletes,omitempty"`

	// Detail says what a server showed, and Endpoint which server that was. Both
	// are empty for what the member's log showed.
	Detail   string `json:"-"`
	Endpoint string `json:"-"`

	missed  Position // the position that a rolled-back server has missed
	emptied bool     // an empty server is further than the member was, so its log may have the data
}

// Lasting reports whether only a cut ends the damage. Other damage ends when the
// member's address leads to an intact server again. e may be nil.
func (e *Error) Lasting() bool { return e != nil && e.Detail == "" }

func (e *Error) Error() string {
	return fmt.Sprintf("member %s is damaged: %s; %s", e.Member, e.Cause(), e.Remedy())
}

// Cause says what is wrong.
func (e *Error) Cause() string {
	quoted := make([]string, len(e.Keys))
	for i, key := range e.Keys {
		quoted[i] = fmt.Sprintf("%q", string(key))
	}
	keys := ": " + strings.Join(quoted, ", ")
	if e.More {
		keys += " and more"
	}
	return e.cause(keys)
}

// cause is Cause with the given text in place of the keys.
func (e *Error) cause(keys string) string {
	switch {
	case !e.Lasting() && e.Endpoint != "":
		return e.Endpoint + " " + e.Detail
	case !e.Lasting():
		return "it " + e.Detail
	case e.Kind == BadRecords:
		return fmt.Sprintf("another client has changed metaetcd's records, from its revision %d on%s", e.Revision, keys)
	case e.Revision == 0:
		return "it holds a key that metaetcd did not write" + keys
	}
	return fmt.Sprintf("another client has written to it directly, from its revision %d on%s", e.Revision, keys)
}

// Remedy names the command to run, and its runbook.
func (e *Error) Remedy() string { return e.command() + e.runbook().See() }

func (e *Error) runbook() runbook.Page {
	switch {
	case e.Kind == GoneBack:
		return runbook.MemberRolledBack
	case e.Kind == Empty && !e.emptied:
		return runbook.MemberLost
	}
	return runbook.ForeignWrite
}

func (e *Error) command() string {
	replace := "`metaetcd member replace " + e.Member + "`"
	switch e.Kind {
	case Foreign:
		return "run `metaetcd repair`"
	case BadRecords:
		return "run `metaetcd repair` or, if that cannot restore the records, " + replace
	case Empty:
		if e.emptied {
			return "unless the endpoint is wrong, run `metaetcd repair` or, if that cannot restore the records, " + replace
		}
		return "unless the endpoint is wrong, run " + replace + " with --empty or --from BACKUP"
	}
	return "run " + replace + " with --as-is, --from BACKUP or --empty"
}

// Unwrap returns the errors that callers match for each kind.
func (e *Error) Unwrap() []error {
	switch e.Kind {
	case Foreign:
		errs := []error{mergedlog.ErrForeignWrite, topology.ErrNotEmpty}
		if len(e.Keys) > 0 {
			errs = append(errs, &member.ForeignKeyError{Member: e.Member, Key: []byte(e.Keys[0])})
		}
		return errs
	case BadRecords:
		return []error{topology.ErrLostMember, format.ErrMalformed}
	}
	return []error{topology.ErrLostMember}
}

// Refusal returns the error of a request that was not sent because of the damage.
// Callers treat it like the error of an unavailable member, and add the member's
// name. Its text names no keys, because the request's user may have no right to know
// them.
func (e *Error) Refusal() *wire.RefusedError { return e.refusal(e.cause("")) }

func (e *Error) refusal(cause string) *wire.RefusedError {
	if e.Lasting() {
		return &wire.RefusedError{Cause: e, Finding: "is damaged: " + cause + "; " + e.Remedy()}
	}
	return &wire.RefusedError{Cause: e, Endpoint: e.Endpoint, Finding: e.Detail + "; " + e.Remedy()}
}

// prevailing returns the damage to report for a member with foreign writes whose
// servers are refused too. Either may be nil.
func prevailing(foreign, refused *Error) *Error {
	switch {
	case foreign == nil:
		return refused
	case refused == nil:
		return foreign
	case foreign.Kind == BadRecords && (refused.Kind == BadRecords || refused.emptied): // It says who removed the records.
		return foreign
	}
	return refused
}

const (
	// maxKeys limits the keys of an Error, and maxKeyLength each of them.
	maxKeys      = 5
	maxKeyLength = format.MaxName
)

// withKey returns e with one more key.
func (e Error) withKey(key []byte) Error {
	switch quoted := format.QuotedKey(key[:min(len(key), maxKeyLength)]); {
	case slices.Contains(e.Keys, quoted):
	case len(e.Keys) == maxKeys:
		e.More = true
	default:
		e.Keys = append(slices.Clip(e.Keys), quoted)
	}
	return e
}

// combine returns the damage of two sets of foreign writes together. Either may
// be nil. It returns a itself if b adds nothing.
func combine(a, b *Error) *Error {
	switch {
	case b == nil:
		return a
	case a == nil, a.Revision == 0 && b.Revision != 0:
		return b
	case b.Revision == 0:
		return a
	}
	first, second := a, b
	if b.Revision < a.Revision {
		first, second = b, a
	}
	both := *first
	for _, key := range second.Keys {
		both = both.withKey([]byte(key))
	}
	both.More, both.Deletes = both.More || second.More, both.Deletes || second.Deletes
	if second.Kind == BadRecords {
		both.Kind = BadRecords
	}
	sameKeys := both.More == a.More && len(both.Keys) == len(a.Keys)
	if sameKeys && both.Revision == a.Revision && both.Kind == a.Kind && both.Deletes == a.Deletes {
		return a
	}
	return &both
}

// WithKeys returns e with the first few of some keys.
func (e Error) WithKeys(keys []string) *Error {
	for _, key := range keys[:min(len(keys), maxKeys+1)] {
		e = e.withKey([]byte(key))
	}
	return &e
}
