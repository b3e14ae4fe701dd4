package format

import (
	"cmp"
	"encoding/json"
	"fmt"
)

// KeyMove is the key of the MoveRecord. It remains after the move.
const KeyMove = "\x00move"

// MoveRecord names the mover that may copy keys to a member or purge them there.
// Each of the mover's transactions compares the record and advances Sequence,
// so none takes effect twice, or after a later one.
type MoveRecord struct {
	// Version, Run and Nonce order the movers. A later one takes over.
	Version  int64  `json:"version"` // of the topology
	Run      int64  `json:"run"`
	Nonce    string `json:"nonce"`
	Sequence int64  `json:"sequence"`

	// Source and Key say how far the first pass of copying has come: it has covered the
	// members whose names sort before Source, and Source's keys below Key. This only
	// saves the next mover work.
	Source string    `json:"giver,omitempty"`
	Key    QuotedKey `json:"key,omitempty"`

	// Phase, Keys and TotalKeys are the mover's progress, for operators.
	Phase     string `json:"phase,omitempty"`
	Keys      int64  `json:"keys,omitempty"`
	TotalKeys int64  `json:"total_keys,omitempty"`
}

// Compare orders two records by their movers.
func (r MoveRecord) Compare(o MoveRecord) int {
	return cmp.Or(cmp.Compare(r.Version, o.Version), cmp.Compare(r.Run, o.Run), cmp.Compare(r.Nonce, o.Nonce))
}

// Encode encodes r. Equal records have equal bytes.
func (r MoveRecord) Encode() []byte {
	b, _ := json.Marshal(r) // strings and integers can always be encoded
	return b
}

// ParseMove decodes Encode.
func ParseMove(b []byte) (r MoveRecord, err error) {
	if err := json.Unmarshal(b, &r); err != nil {
		return MoveRecord{}, fmt.Errorf("%w: move: %w", ErrMalformed, err)
	}
	return r, nil
}
