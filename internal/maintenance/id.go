package maintenance

import "math/rand/v2"

// The member ID of every process ends with the same bits. A process can therefore tell
// the ID of another process from the ID of a server within a cluster. That matters behind
// a load balancer, where one process lists an alarm and another is asked to disarm it.
const (
	processTag     = 0x6d6565
	processTagBits = 24
)

// NewMemberID returns a random ID under which a process presents itself as an etcd server.
func NewMemberID() uint64 { return rand.Uint64()<<processTagBits | processTag }

func isProcess(memberID uint64) bool { return memberID%(1<<processTagBits) == processTag }
