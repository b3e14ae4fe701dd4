package metaetcd

// MemberClients returns the current members with their etcd clients, sorted by
// name. The clients are for maintenance requests, such as Status. Do not close
// them, and do not write through them.
func (c *Client) MemberClients() []Member {
	var members []Member
	for _, m := range c.process.Now().MemberClients() {
		members = append(members, Member{Name: m.Name, Client: m.Client})
	}
	return members
}
