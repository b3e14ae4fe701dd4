package format

import (
	"encoding/json"
	"fmt"
)

// KeyImport is the record of an import, before and after it: see ImportRecord.
const KeyImport = "\x00import"

// ImportRecord says that the keys of a member were brought from another etcd. It is there before them. As long as there is no topology
// record beside it, nobody but the importer writes to the member. It is JSON, for operators to read.
type ImportRecord struct {
	Source   string         `json:"source"`             // what the keys come from
	Revision int64          `json:"revision,omitempty"` // at which the meta cluster begins; 0: not all keys are there yet
	Run      string         `json:"run"`                // of the importer that may write: a later one takes over
	Topology TopologyRecord `json:"topology"`           // of the meta cluster that comes to be, without the member's name
}

// Encode encodes r. Equal records have equal bytes.
func (r ImportRecord) Encode() []byte {
	b, _ := json.Marshal(r) // strings and integers can always be encoded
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
