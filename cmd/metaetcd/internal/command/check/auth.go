package check

import (
	"crypto/sha256"
	"fmt"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/internal/format"
)

// authRecords describes a member's users and roles. The zero value stands for a
// member that has none.
type authRecords struct {
	version format.AuthVersion
	digest  [sha256.Size]byte // of the state
}

func (a *authRecords) addState(value []byte) error {
	a.digest = sha256.Sum256(value)
	_, err := authstate.Decode(value)
	return err
}

const changeAuth = "check the users and roles, and then make any change to them, such as `etcdctl role add`; it gives all members the same"

// authConflicts reports records of users and roles that no change in progress can
// explain.
func (c *checker) authConflicts(s *view) (found []Finding) {
	first := map[int64]int{} // by generation, the first member that has it
	for i, r := range s.members {
		name := c.members[i].name
		other, seen := first[r.auth.version.Generation]
		switch {
		case (r.auth.version == format.AuthVersion{}) != (r.auth.digest == [sha256.Size]byte{}):
			found = append(found,
				Finding{name, "has only one of the two records of users and roles: it has lost data", restore})
		case !seen:
			first[r.auth.version.Generation] = i
		case r.auth != s.members[other].auth:
			found = append(found, Finding{name, "has other users and roles than member " + c.members[other].name + " in the same generation", changeAuth})
		}
	}
	return found
}

// authBehind returns the members whose users and roles are older than another's. Such
// a lag is normal while a change is being copied.
func (c *checker) authBehind(s *view) (found []transient) {
	var newest int64
	for _, r := range s.members {
		newest = max(newest, r.auth.version.Generation)
	}
	for i, r := range s.members {
		if has := r.auth.version.Generation; has < newest {
			found = append(found, transient{
				cluster: c.members[i].name,
				what:    "lacks a change of the users and roles, and still has",
				all:     []string{fmt.Sprint("generation ", has)},
				todo:    changeAuth,
			})
		}
	}
	return found
}
