// Package runbook names the pages of docs/runbooks, so that an error or a log message
// can point the operator to the page with the remedy.
package runbook

import "go.uber.org/zap"

// Page is the address of a runbook.
type Page string

// The addresses are spelt out, so that the test of the manual's links finds them.
const (
	Index               Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/README.md"
	AddressesChanged    Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/host-lost.md#changed-addresses"
	CertificatesExpired Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/certificates-expired.md"
	CoordinatorLost     Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/coordinator-lost.md"
	DataAside           Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/host-lost.md#corrupt-data"
	ForeignWrite        Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/member-damaged.md#foreign-writes"
	MemberFull          Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/member-full.md"
	MemberLost          Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/member-damaged.md"
	MemberRolledBack    Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/member-damaged.md#rollback"
	NodeStuck           Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/node-stuck.md"
	ProcessFails        Page = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/process-fails.md"
)

// Reclaim names the remedy in a message about a member that may be full.
const Reclaim = "`metaetcd member reclaim` frees space"

// See returns the words that follow a message. The parentheses keep the address apart
// from whatever a caller appends.
func (p Page) See() string { return " (see " + string(p) + ")" }

// Field returns the field of a log entry.
func (p Page) Field() zap.Field { return zap.String("runbook", string(p)) }
