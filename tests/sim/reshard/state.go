package main

import (
	"fmt"
	"slices"
)

// keys is the number of keys. They are numbered from 0.
const keys = 2

// Member is an etcd cluster that holds keys. All its keys share one slot.
type Member struct {
	id       int
	epoch    int
	fence    int
	highest  int // the highest stamp that it has applied
	topology *Topology

	values  [keys]int // the stamp of each key's last put; 0 if the key is absent
	changes [keys]int // how many events a watch has had for each key

	lock      *Txn
	decisions []*Txn
	move      MoveRecord

	claim  Claim     // of the run that has loaded it
	barred *Topology // the version in which a replacer has frozen it
	down   bool      // no request reaches it

	witness int // its highest stamp or fence before a rollback, or 0
}

// MoveRecord names the mover that may change strays on a member.
type MoveRecord struct{ mover, sequence int }

func (m *Member) String() string {
	if m == nil {
		return "coordinator"
	}
	return fmt.Sprint("m", m.id)
}

// set stores a value, or deletes the key if the value is 0.
func (m *Member) set(key, value int) {
	if m.values[key] != value {
		m.values[key] = value
		m.changes[key]++
	}
}

// coordinator addresses a request to the coordinator of the sender's version.
var coordinator *Member

// Coordinator is the coordinator's data. A wipe resets it to the zero value.
type Coordinator struct {
	incarnation int // a nonce, or 0
	claim       int
	epoch       int // 0 if there is no clock
	topology    *Topology
	clock       int
	note        bool // a freezer asks other processes to wait
	intent      *Intent
}

// Layout gives each key's owner.
type Layout [keys]*Member

// members returns the members that own a key.
func (l Layout) members() []*Member {
	members := make([]*Member, 0, keys)
	for _, m := range l {
		if m != nil && !slices.Contains(members, m) {
			members = append(members, m)
		}
	}
	return members
}

func (l Layout) has(m *Member) bool { return slices.Contains(l[:], m) }

// Stage says how far a move has come.
type Stage string

const (
	settled  Stage = "settled"
	copying  Stage = "copying"  // other is the next layout
	purging  Stage = "purging"  // other is the previous layout
	aborting Stage = "aborting" // other is the layout that was given up
)

// Topology is one version of the topology record. It is immutable.
type Topology struct {
	version       int
	stage         Stage
	layout, other Layout
	home          *Member
	coordinator   *Coordinator
	first         int // the first revision of its period

	added *Member // the etcd that has replaced a member in this version, or nil
	run   int     // of the claim on it
}

// strayHolders returns the members that may hold strays.
func (t *Topology) strayHolders() []*Member {
	var strays Layout
	for key, m := range t.other {
		if m != t.layout[key] {
			strays[key] = m
		}
	}
	return strays.members()
}

// joining returns the members that the move adds, or was to add.
func (t *Topology) joining() []*Member {
	if t.stage == purging {
		return nil
	}
	return slices.DeleteFunc(t.other.members(), t.layout.has)
}

// reshardedEpochs is above every epoch of a meta cluster that has never changed
// its layout. Above it, clocks have the even epochs and freezes the odd ones.
const reshardedEpochs = 1000

func freezeEpoch(epoch int) int {
	if epoch < reshardedEpochs {
		return reshardedEpochs + 2*epoch + 1
	}
	return epoch + 1
}

func isFreeze(epoch int) bool { return epoch > reshardedEpochs && epoch%2 == 1 }
