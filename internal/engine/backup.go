package engine

// SetBackupStalledAt registers the last revision of a backup that is behind, or 0 once it
// has caught up.
func (p *Process) SetBackupStalledAt(revision int64) {
	if p.registration != nil {
		p.registration.SetBackupStalledAt(revision)
	}
}
