package lease

import "context"

// GrantedTTLs returns the TTL of each live lease in seconds, by id. It waits for no
// member, whereas TimeToLive needs every member for a lease that has just ended.
func (l *Lessor) GrantedTTLs(ctx context.Context) (map[int64]int64, error) {
	ctx, cancel := l.stopper.WithContext(ctx)
	defer cancel()
	live, err := l.liveSentinels(ctx)
	ttls := make(map[int64]int64, len(live))
	for id, s := range live {
		ttls[id] = s.TTL
	}
	return ttls, err
}
