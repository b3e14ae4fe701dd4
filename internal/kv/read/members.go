package read

import "github.com/metaetcd/metaetcd/internal/kv/translate"

// MembersOfPlan returns the members that may hold a key that any branch of a
// transaction names. A member may be listed several times.
func (r *Reader) MembersOfPlan(plan *translate.Plan) (members []int) {
	for _, n := range r.readSetOfPlan(plan) {
		members = append(members, n.members...)
	}
	return members
}
