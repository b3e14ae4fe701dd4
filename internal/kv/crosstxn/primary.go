package crosstxn

import "slices"

// This file chooses a transaction's primary. By default that is the first member by name. But
// a transaction's locks stay for as long as its primary is unavailable, so these choices take
// precedence:
//
//   - The only member that the transaction writes; see compared.go.
//   - For a batch with a common guard, the guard's member, which all its transactions need anyway.
//     An outage of one written member would otherwise block the guard's key.
//   - A quick member, if the default is slow.

// decideOn makes a participant the primary.
func (x *twoPhaseTxn) decideOn(member int) {
	i := x.participantOn(member)
	x.participants[0], x.participants[i] = x.participants[i], x.participants[0]
}

// decideOnAQuickMember makes a quick participant the primary if the current primary is slow (see
// splitBySpeed). The locks on the other members stay until the primary has committed the decision,
// so a slow primary would prolong them; see TestASlowMemberKeepsNoLockOnAQuickOne.
func (x *twoPhaseTxn) decideOnAQuickMember() {
	if slow, quick := x.splitBySpeed(); len(quick) > 0 && slices.Contains(slow, x.primary()) {
		x.decideOn(quick[0])
	}
}
