package format

// coordinatorName is the coordinator's key in Resharding.Endpoints. No member
// has that name, so releases that know format 5 ignore the entry.
const coordinatorName = ""

// CoordinatorEndpoints returns the endpoints of the coordinator. They are recorded
// only once it has been replaced.
func (t TopologyRecord) CoordinatorEndpoints() []string { return t.State().Endpoints[coordinatorName] }

// WithCoordinator returns a copy of t that records another coordinator. t must
// have a Resharding.
func (t TopologyRecord) WithCoordinator(etcdID uint64, endpoints []string) TopologyRecord {
	state := *t.Resharding
	state.Endpoints = merged(state.Endpoints, map[string][]string{coordinatorName: endpoints})
	t.CoordinatorID, t.Resharding = etcdID, &state
	return t
}

// AfterSuccession returns the version that follows t if its period ends at a boundary, and
// another coordinator is recorded. members has endpoints for those that have none yet. A
// move that is copying becomes aborting, because its records belong to one version.
func (t TopologyRecord) AfterSuccession(etcdID uint64, endpoints []string, members map[string][]string, b Boundary) TopologyRecord {
	next, state := t, t.State()
	next.Format, next.Resharding = max(t.Format, TopologyFormatResharded), &state
	if state.Stage == StageCopying {
		state.Stage = StageAborting
	}
	state.Endpoints = merged(members, state.Endpoints)
	return t.Advance(next.WithCoordinator(etcdID, endpoints), b)
}
