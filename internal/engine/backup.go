package engine

// SetBackupStalledAt publishes, in this process's registration on the coordinator, that
// its backup has fallen behind and ends at the given revision. Pass 0 once the backup has
// caught up.
func (p *Process) SetBackupStalledAt(revision int64) {
	if p.registration != nil {
		p.registration.SetBackupStalledAt(revision)
	}
}
