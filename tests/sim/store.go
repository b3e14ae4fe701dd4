package main

// maxKeys is the largest number of keys in a run.
const maxKeys = 12

// KV is a key's stored value. Version 0 means that the key does not exist.
type KV struct {
	val, ver                int
	stamp, create           int64
	nativeMod, nativeCreate int // member revisions
}

// State holds the value of every key.
type State [maxKeys]KV

// Event is a change of one key. For a delete, a member's watch reports neither
// the stamp nor the operation, so the process takes both from the manifest.
type Event struct {
	T      int64
	key    int
	del    bool
	kv     KV
	at     int  // the member revision
	op     int  // the operation's index in its transaction
	ranged bool // that operation is a range delete
	span   Keys // its range
}

// The fields of a key that a Compare can test.
const (
	modField = iota
	versionField
	valueField
	createField
	numFields
)

func (kv *KV) field(f int) int64 {
	switch f {
	case modField:
		return kv.stamp
	case versionField:
		return int64(kv.ver)
	case valueField:
		return int64(kv.val)
	}
	return kv.create
}

// encode appends a read of the keys to a result.
func (st *State) encode(result []int64, keys Keys) []int64 {
	for k := range keys.each {
		if kv := &st[k]; kv.ver > 0 {
			result = append(result, int64(k), int64(kv.val), kv.stamp, kv.create, int64(kv.ver))
		}
	}
	return append(result, -1)
}

// encode returns the result of a read of one key.
func (kv *KV) encode() []int64 {
	if kv.ver == 0 {
		return []int64{0}
	}
	return []int64{int64(kv.val), kv.stamp, kv.create, int64(kv.ver)}
}
