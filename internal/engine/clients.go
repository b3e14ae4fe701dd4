package engine

// MemberClients returns the members' names and clients, sorted by name.
func (e *Engine) MemberClients() []Member {
	members := make([]Member, len(e.Members))
	for i, m := range e.Members {
		members[i] = Member{Name: m.Name, Client: e.clusters[m.Name].client}
	}
	return members
}
