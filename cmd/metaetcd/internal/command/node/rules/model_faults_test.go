package rules_test

import (
	"slices"
	"strings"
)

// This file has what happens to the model's hosts.

// A fault happens to a host, unless it reports that it cannot.
type fault struct {
	name   string
	happen func(*model, *machine) bool
}

var (
	stopFault  = fault{"stop", func(w *model, h *machine) bool { h.stop(); return true }}
	startFault = fault{"start", func(w *model, h *machine) bool { was := h.up; h.up = true; return !was }}
	cutFault   = fault{"cut", func(w *model, h *machine) bool { h.cut = !h.cut; return true }}
	wipeFault  = fault{"wipe", func(w *model, h *machine) bool { return w.replaceDisk(h, modelDisk{}) }}

	// Every run draws from usualFaults, and from some of rareFaults.
	usualFaults = []fault{
		stopFault, stopFault, startFault, startFault, startFault, cutFault, wipeFault, wipeFault, {"power", (*model).losePower},
	}
	rareFaults = []fault{
		{"corrupt", (*model).corrupt},
		{"full", (*model).fillDisk},
		{"twin", (*model).addTwin},
		{"image", (*model).restoreImage},
		{"clone", (*model).clone},
	}
	forceFault = fault{"force", (*model).orderForce}
	quotaFault = fault{"quota", (*model).fillMember}
)

// chooseFaults returns the faults of one run.
func (w *model) chooseFaults() []fault {
	faults := slices.Clone(usualFaults)
	for _, f := range rareFaults {
		inNoImage := w.coordinator && w.within && (f.name == "image" || f.name == "clone") // as a tmpfs is
		if w.IntN(3) == 0 && !inNoImage {
			faults = append(faults, f, f)
		}
	}
	if w.coordinator && w.IntN(2) == 0 {
		faults = append(faults, quotaFault, quotaFault)
	}
	if !w.within {
		faults = append(faults, forceFault, forceFault)
	}
	return faults
}

func (w *model) inflict(f fault) {
	h := w.pick()
	if f.name == "image" && w.IntN(2) == 0 {
		h = w.hosts[0] // the founder, whose first image has one voter
	}
	if f.happen(w, h) {
		w.say("%s(%s)", strings.ToUpper(f.name), h.name)
	}
	w.raft()
}

func (h *machine) stop() {
	h.up, h.started = false, false
	h.modelNode = modelNode{}
}

// losePower stops all hosts, and starts h again.
func (w *model) losePower(h *machine) bool {
	for _, o := range w.all {
		o.stop()
		if w.coordinator && w.IntN(2) == 0 {
			o.modelDisk, o.ordered = modelDisk{}, false
		}
	}
	h.up = true
	return true
}

// othersSpoiled returns how many hosts besides h are not intact.
func (w *model) othersSpoiled(h *machine) int {
	return w.count(func(o *machine) bool { return o != h && !w.isIntact(o) })
}

func (w *model) replaceDisk(h *machine, with modelDisk) bool {
	if w.within && !w.most(len(w.hosts)-1-w.othersSpoiled(h)) {
		return false
	}
	h.stop()
	h.modelDisk, h.ordered = with, false
	h.up = w.IntN(3) > 0
	return true
}

func (w *model) corrupt(h *machine) bool {
	d := h.modelDisk
	d.corrupt = true
	return h.log != nil && w.replaceDisk(h, d)
}

// fillDisk makes etcd exit, and leaves no room to join, until the faults end.
func (w *model) fillDisk(h *machine) bool {
	h.full, h.started = true, false
	h.pending = nil
	return true
}

// fillMember lets a member reach its quota, until the operator frees it.
func (w *model) fillMember(*machine) bool {
	was := w.memberFull
	w.memberFull = true
	return !was
}

func (w *model) addTwin(h *machine) bool {
	if len(w.all) > len(w.hosts) {
		return false
	}
	w.all = append(w.all, &machine{name: h.name + "'", at: h.at, address: h.address, twin: true, up: true})
	return true
}

// keepImage sometimes takes an image of h's disk, and always when the number of voters has changed.
func (w *model) keepImage(h *machine) {
	if h.log == nil || h.corrupt || w.within && h.alone != "" {
		return
	}
	if old := w.images[h]; len(old) == 0 || old[len(old)-1].log.voters() != h.log.voters() || w.IntN(20) == 0 {
		w.images[h] = append(old, h.modelDisk)
	}
}

func (w *model) restoreImage(h *machine) bool {
	images := w.images[h]
	if len(images) == 0 || w.within && w.othersSpoiled(h) > 0 { // raft itself survives only one voter that has gone back
		return false
	}
	return w.replaceDisk(h, images[w.IntN(2)*w.IntN(len(images))])
}

func (w *model) clone(h *machine) bool {
	from := w.pick()
	return from != h && from.log != nil && w.replaceDisk(h, from.modelDisk)
}

// orderForce is the operator's `node force --anyway`.
func (w *model) orderForce(h *machine) bool {
	survivor := h.log != nil && !h.corrupt && !h.full && h.log.isVoter(h.id)
	if !h.up || h.pending != nil || !w.coordinator && !survivor || len(w.observe(h).Servers.Quorums()) > 0 {
		return false
	}
	h.ordered = true
	w.step(h, false)
	return true
}
