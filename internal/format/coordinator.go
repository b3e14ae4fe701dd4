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
