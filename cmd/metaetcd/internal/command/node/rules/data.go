package rules

import "slices"

// This file has what a server's files say. Package datadir reads them.

// DataKind says whether a server has data, and whether etcd could start on it.
type DataKind int

// The kinds of data.
const (
	NoData     DataKind = iota
	Unmounted           // an empty directory where a member's disk may belong
	Unreadable          // the system refuses to tell, which is not the same as finding nothing
	NoLog               // data whose log is missing or broken, so that etcd cannot start on it
	HasLog
)

// Data is what a server has on its disk.
type Data struct {
	Kind     DataKind
	Dir      string // etcd's --data-dir, or the directory that is unmounted
	Flaw     string // of data that is unreadable, or has no log
	Starting bool   // etcd was started without data, and has no log yet

	// Data with a log has these.
	Log                 string // its last file
	ClusterID, MemberID uint64
	Unused              bool // the server is new, and has committed nothing yet

	// Data that has lost its log keeps these.
	RanAlone bool // it has started as the only voter of several listed servers, and may have writes of its own
	Allowed  bool // the operator has allowed that, at this address
}

// IsGone reports whether the files on which an etcd was started have vanished.
func (d Data) IsGone() bool { return d.Kind == Unmounted || d.Kind == NoData && !d.Starting }

// Stored is what a server's files say while its etcd is down. What is unreadable stays empty.
type Stored struct {
	Members RaftList
	Removed []uint64
	Index   uint64 // of the last committed entry
}

func (st Stored) knows(id uint64) bool { return st.Members.Has(id) || slices.Contains(st.Removed, id) }

// gaveUp reports whether a's list has a server that we have removed. Then a does not
// descend from our data, whatever else it says.
func (st Stored) gaveUp(a Answer) bool { return slices.ContainsFunc(st.Removed, a.Members.Has) }
