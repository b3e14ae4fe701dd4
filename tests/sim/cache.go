package main

// CachedKey is what a process knows of a key as of member revision at.
// Manifests carry no values, so some fields of kv may be unknown.
type CachedKey struct {
	kv        KV
	at        int
	known     bool // existence, stamp and nativeMod are valid
	hasCreate bool // create, nativeCreate and ver are valid too
	val       bool // val is valid too
	own       bool // this process wrote the key last
}

var (
	entriesUpdateAllFields = newRule("mLearnRev", "a manifest entry updates each cached field of a key, or marks it as unknown")
	rangesInvalidate       = newRule("mForget", "the cache forgets keys that an entry may have written without naming them")
	staleEntriesIgnored    = newRule("mOldEntry", "the cache ignores an entry older than the revision at which it read the key")
	staleResponsesIgnored  = newRule("mOldAnswer", "the cache ignores a response for a key that a later revision has touched")
	ownVersionNeedsPin     = newRule("mOwn", "a process caches the version of its own write only if the previous state was known and pinned")
)

// learnEntry updates the cache from a member's manifest entry. It skips the
// keys of other members, which a range may include.
func (p *Process) learnEntry(m *Member, rev int, e Entry) {
	for _, t := range e.touches {
		for k := range p.w.keysOn(m.id, t.keys).each {
			p.touched[k] = max(p.touched[k], rev)
			if c := &p.cache[k]; !c.known || c.at < rev || !p.w.enabled(staleEntriesIgnored) {
				c.learn(p.w, rev, e.T, t)
			}
		}
	}
}

// learn updates a key from what the entry of stamp T says about it.
func (c *CachedKey) learn(w *World, rev int, T int64, t Touch) {
	switch {
	case !t.named:
		if w.enabled(rangesInvalidate) {
			*c = CachedKey{}
		}
	case t.del:
		*c = CachedKey{at: rev, known: true, hasCreate: true, val: true}
	case t.created:
		*c = CachedKey{at: rev, known: true, hasCreate: true, kv: KV{ver: 1, stamp: T, create: T, nativeMod: rev, nativeCreate: rev}}
	default:
		existed := c.known && c.hasCreate && c.kv.ver > 0
		*c = CachedKey{at: rev, known: true, hasCreate: existed, val: c.val && !w.enabled(entriesUpdateAllFields), kv: c.kv}
		c.kv.stamp, c.kv.nativeMod = T, rev
		c.kv.ver = max(c.kv.ver, 1)
		if existed && w.enabled(entriesUpdateAllFields) {
			c.kv.ver++
		}
	}
}

// learnRead caches a member's keys as they were read at a revision.
func (p *Process) learnRead(member int, st State, at int) {
	for k := range p.w.keysOn(member, p.w.allKeys()).each {
		p.learnKey(k, st[k], at)
	}
}

func (p *Process) learnKey(k int, kv KV, at int) {
	if c := &p.cache[k]; at >= p.touched[k] && (!c.known || at >= c.at) || !p.w.enabled(staleResponsesIgnored) {
		*c = CachedKey{kv: kv, at: at, known: true, hasCreate: true, val: true}
	}
}

// learnOwn caches what the process's own operation wrote at a revision, for the
// keys whose previous state was pinned.
func (p *Process) learnOwn(o *Guarded, at int) {
	if o.excl || o.op.read != noRead {
		return
	}
	for _, e := range o.evs {
		kv := e.kv
		if !e.del {
			kv.nativeMod = at
			if kv.ver == 1 {
				kv.nativeCreate = at
			}
		}
		exact := o.exact.has(e.key)
		if exact || !p.w.enabled(ownTailsAreExact) {
			p.own[arrival{p.w.memberOf(e.key), at, e.key}] = kv
		}
		if exact || !p.w.enabled(ownVersionNeedsPin) {
			p.learnKey(e.key, kv, at)
			if c := &p.cache[e.key]; c.at == at && !e.del {
				c.own = true
			}
		} else if p.w.enabled(blindPutsInvalidate) {
			// The library keeps the new state instead, and never compares its
			// version.
			p.cache[e.key].own = false
		}
	}
}

// states returns the cached states of an operation's keys, and whether they
// suffice to evaluate it.
func (p *Process) states(op *Op) (st State, ok bool) {
	ok = true
	for k := range keysOf(op.keys()...).each {
		c := &p.cache[k]
		st[k] = c.kv
		ok = ok && c.known
	}
	for _, c := range op.cmps {
		k := &p.cache[c.key]
		ok = ok && (c.field == modField || c.field == valueField && k.val || c.field != valueField && k.hasCreate)
	}
	for _, a := range op.actions() {
		ok = ok && (!a.put || p.cache[a.key].hasCreate)
	}
	return st, ok
}
