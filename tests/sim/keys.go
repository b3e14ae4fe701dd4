package main

// Keys is a bit set of keys.
type Keys uint16

// keysOf returns the set of the given keys.
func keysOf(ks ...int) (s Keys) {
	for _, k := range ks {
		s |= 1 << k
	}
	return s
}

func (s Keys) has(k int) bool { return s>>k&1 == 1 }

// each yields the keys in ascending order.
func (s Keys) each(yield func(int) bool) {
	for k := range maxKeys {
		if s.has(k) && !yield(k) {
			return
		}
	}
}

// keysOn returns the keys of a set that a member stores.
func (w *World) keysOn(member int, s Keys) (on Keys) {
	for k := range s.each {
		if w.memberOf(k) == member {
			on |= keysOf(k)
		}
	}
	return on
}

// keysIn returns the keys of a slot.
func (w *World) keysIn(slot int) Keys { return keysOf(2*slot, 2*slot+1) & w.allKeys() }

func (w *World) allKeys() Keys { return 1<<w.keys - 1 }
