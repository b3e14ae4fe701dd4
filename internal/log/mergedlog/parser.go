package mergedlog

// Began returns the revision at which the log began tracking a member, or 0 if
// it has not.
func (l *Log) Began(member int) int64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.members[member].closing.began
}

// Parser parses member revisions as a Log does, for callers that read a
// member's history directly. It is not safe for concurrent use.
type Parser struct{ p parser }

// NewParser returns a parser for the revisions of one member.
func NewParser(member int) *Parser {
	return &Parser{parser{member: member, allowNoPrevKV: true}}
}

// NewKeyParser is like NewParser for revisions that contain only the events of
// some keys. They must include the manifests of deletes.
func NewKeyParser(member int) *Parser {
	return &Parser{parser{member: member, allowNoPrevKV: true, allowMissingEvents: true}}
}

// Parse returns the events of a revision, sorted by stamp and then in the
// member's order, and its highest stamp, or 0. Like Append, it takes ownership
// of r. Unlike Append, it accepts events without a previous value (see
// Event.MissingPrevKV).
func (p *Parser) Parse(r *MemberRevision) (evs []Event, highest int64, err error) {
	if err := p.p.parse(r); err != nil {
		return nil, 0, err
	}
	return p.p.evs, p.p.highest, nil
}

// MissingPrevKV reports whether the event has no previous value although it did
// not create the key. A Log never releases such an event.
func (e *Event) MissingPrevKV() bool {
	return e.PrevKv == nil && e.NativeCreate != e.MemberRev
}

// Size estimates the event's memory in bytes.
func (e *Event) Size() int64 { return e.size() }
