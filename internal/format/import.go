package format

import (
	"encoding/json"
	"fmt"
)

// KeyImport is the key of the ImportRecord, which remains after the import.
const KeyImport = "\x00import"

// ImportRecord records that a member's keys were imported from another etcd. It
// is written before the keys. Until the member has a topology record, only the
// importer writes to it. The record is JSON so that operators can read it.
type ImportRecord struct {
	Source string `json:"source"` // where the keys come from
	// Revision is the first revision of the meta cluster, or 0 while keys are
	// still being copied.
	Revision int64 `json:"revision,omitempty"`
	// Cuts has the revision of each source that was imported. It is set together with
	// Revision. Releases up to 0.11 leave it out for a single source.
	Cuts []int64 `json:"cuts,omitempty"`
	// Run identifies the importer that may write. A later run takes over.
	Run string `json:"run"`
	// Topology is the topology of the new meta cluster, without the member's name. If
	// Replaces is set, it is the topology by which the keys were placed.
	Topology TopologyRecord `json:"topology"`
	// Replaces is set if the etcd is to replace a member of a running meta cluster.
	Replaces *Replaces `json:"replaces,omitempty"`
}

// Replaces says which member an etcd is claimed for. It is that member once a cut
// names the record's run.
type Replaces struct {
	Member string `json:"member"`
	// AsIs is set if the etcd keeps the member's data that it has.
	AsIs bool `json:"as_is,omitempty"`
	// Runs are those that this one supersedes: the member's own, and those from
	// which it has taken the etcd.
	Runs []string `json:"runs,omitempty"`
}

// Encode encodes r. Equal records have equal bytes.
func (r ImportRecord) Encode() []byte {
	b, _ := json.Marshal(r) // strings and integers always encode
	return b
}

// ParseImport decodes Encode.
func ParseImport(b []byte) (ImportRecord, error) {
	var r ImportRecord
	if err := json.Unmarshal(b, &r); err != nil {
		return ImportRecord{}, fmt.Errorf("%w: import: %w", ErrMalformed, err)
	}
	if !KnowsFormat(r.Topology.Format) || r.Source == "" || r.Revision < 0 {
		return ImportRecord{}, fmt.Errorf("%w: import %s", ErrMalformed, b)
	}
	return r, nil
}
