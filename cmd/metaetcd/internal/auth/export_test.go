package auth

// OccupyHashing acts like logins that never finish.
func (s *Service) OccupyHashing() {
	for free := true; free; {
		free = s.hashing.TryAcquire(1)
	}
}
