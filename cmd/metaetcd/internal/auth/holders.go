package auth

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Leases is what a Service needs to check the use of leases. authstore.Store
// documents the methods.
type Leases interface {
	Grant(id int64) int64
	Epoch() int64
	Inspect(ctx context.Context, queries []lease.Query) ([]lease.Finding, error)
	ReadHolders(ctx context.Context, holders []lease.Holder) error
	WriteHolder(ctx context.Context, h lease.Holder) error
}

// standing is the result of a user's last check of a lease.
type standing struct {
	passed bool
	// firm is set if the user granted the lease, or has passed while it had keys.
	// Anyone passes while it has none.
	firm bool
	// generation is the generation of the users and roles that the check used. It is 0
	// if another user has attached a key since.
	generation int64
}

// encode returns the value of a lease.Holder.
func (s standing) encode() []byte {
	switch {
	case !s.passed:
		return nil
	case s.firm:
		return append(format.Number(s.generation), 1)
	}
	return append(format.Number(s.generation), 0)
}

func decodeStanding(b []byte) standing {
	generation, err := format.ParseNumber(b)
	if err != nil || len(b) != 9 {
		return standing{}
	}
	return standing{passed: true, firm: b[8] == 1, generation: generation}
}

// holding names a user and one grant of a lease.
type holding struct {
	lease, grant int64
	user         string
}

// holder is what this server knows of a holding.
type holder struct {
	holding
	standing
	doubts int // how often other users have attached keys

	stored   standing // what the coordinator has
	storedIn int64    // the epoch in which it was seen there
}

const (
	// maxHeldLeases limits the leases whose holders a server keeps in memory.
	maxHeldLeases = 200_000
	// reviewDelay is how long a review waits for further uses of leases.
	reviewDelay = time.Second
	// batchSize limits the leases that are checked together.
	batchSize = 4096
	// maxBatches limits the batches in flight for requests that wait.
	maxBatches = 4
	// maxWrites limits the records that a review writes concurrently.
	maxWrites = 128
)

// holders lets users go on using their leases without waiting for the members.
// A user who has granted a lease, or has passed a check of its keys, holds it.
// The coordinator records that for all servers. A holder's requests go ahead at
// once, and a review in the background repeats the check after them.
type holders struct {
	leases      Leases
	stopper     *syncutil.Stopper
	reads       *syncutil.Batcher[lease.Holder, lease.Holder]
	inspections *syncutil.Batcher[lease.Query, inspected]
	used        chan struct{} // signaled when due grows

	mu    sync.Mutex
	known *simplelru.LRU[int64, []*holder] // by lease; all have the same grant
	due   map[*holder]*caller              // to be reviewed, with the last to use the lease
}

// inspected is a finding, which is incomplete if err is set.
type inspected struct {
	lease.Finding
	err error
}

func newHolders(ctx context.Context, leases Leases) *holders {
	known, _ := simplelru.NewLRU[int64, []*holder](maxHeldLeases, nil) // the size is valid
	hs := &holders{
		leases:  leases,
		stopper: syncutil.NewStopper(context.WithoutCancel(ctx)),
		used:    make(chan struct{}, 1),
		known:   known,
		due:     map[*holder]*caller{},
	}
	hs.reads = newBatcher(hs.stopper, func(ctx context.Context, records []lease.Holder) ([]lease.Holder, error) {
		return records, leases.ReadHolders(ctx, records)
	})
	hs.inspections = newBatcher(hs.stopper, func(ctx context.Context, queries []lease.Query) ([]inspected, error) {
		return hs.inspectAll(ctx, queries), nil
	})
	hs.stopper.Spawn(hs.review)
	return hs
}

func newBatcher[Q, A any](
	stopper *syncutil.Stopper, send func(context.Context, []Q) ([]A, error),
) *syncutil.Batcher[Q, A] {
	return syncutil.NewBatcher(syncutil.BatcherConfig[Q, A]{
		Stopper:     stopper,
		Timeout:     loadTimeout,
		MaxInFlight: maxBatches,
		MaxCalls:    batchSize,
		SendBatch:   send,
		SendOne: func(ctx context.Context, q Q) (A, error) {
			responses, err := send(ctx, []Q{q})
			return responses[0], err
		},
	})
}

func (hs *holders) close() {
	hs.stopper.Stop(context.Canceled)
	hs.stopper.Wait()
}

// holding returns the caller's holding of a lease. Its grant is 0 if this process
// does not know the lease.
func (hs *holders) holding(c *caller, id int64) holding {
	return holding{id, hs.leases.Grant(id), c.info.Username}
}

func (hs *holders) getLocked(of holding) *holder {
	all, _ := hs.known.Get(of.lease)
	for _, h := range all {
		if h.holding == of {
			return h
		}
	}
	return nil
}

// addLocked returns the holder of a holding. If there is none, it adds h.
func (hs *holders) addLocked(h holder) *holder {
	if known := hs.getLocked(h.holding); known != nil {
		return known
	}
	all, _ := hs.known.Peek(h.lease)
	all = slices.DeleteFunc(all, func(other *holder) bool { return other.grant != h.grant })
	hs.known.Add(h.lease, append(all, &h))
	return &h
}

func (hs *holders) scheduleLocked(h *holder, c *caller) {
	hs.due[h] = c
	syncutil.Wake(hs.used)
}

// trusts reports whether the caller may use a lease without a check. It then
// schedules a review.
func (hs *holders) trusts(c *caller, id int64) bool {
	of := hs.holding(c, id)
	hs.mu.Lock()
	defer hs.mu.Unlock()
	h := hs.getLocked(of)
	trusted := standing{passed: true, firm: true, generation: c.view.generation}
	if h == nil || h.standing != trusted || c.info.Revision < c.view.Revision() {
		return false
	}
	hs.scheduleLocked(h, c)
	return true
}

// granted makes the caller the holder of a new lease, for all servers.
func (hs *holders) granted(ctx context.Context, c *caller, id int64) {
	first := standing{passed: true, firm: true, generation: c.view.generation}
	of := hs.holding(c, id)
	if of.grant == 0 { // The topology has just changed, or the lease has ended.
		found, exists, err := hs.find(ctx, c, id)
		if err != nil || !exists {
			return
		}
		of = found.holding
	}
	hs.mu.Lock()
	h := hs.addLocked(holder{holding: of, standing: first})
	hs.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	hs.store(ctx, h)
}

// doubtOthers notes that the caller has attached a key to a lease, which its
// other holders may be forbidden to write.
func (hs *holders) doubtOthers(c *caller, id int64) {
	hs.mu.Lock()
	defer hs.mu.Unlock()
	all, _ := hs.known.Peek(id)
	for _, h := range all {
		if h.user != c.info.Username {
			h.generation = 0
			h.doubts++
		}
	}
}

// find returns what this server or else the coordinator knows of the caller and
// a lease.
func (hs *holders) find(ctx context.Context, c *caller, id int64) (_ holder, exists bool, err error) {
	of := hs.holding(c, id)
	hs.mu.Lock()
	if h := hs.getLocked(of); h != nil {
		defer hs.mu.Unlock()
		return *h, true, nil
	}
	hs.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	epoch := hs.leases.Epoch()
	record, err := hs.reads.Do(ctx, lease.Holder{Lease: id, User: of.user})
	if err != nil {
		return holder{}, false, err
	}
	return hs.adopt(record, epoch), record.Grant != 0, nil
}

// load reads the coordinator's records of the caller and many leases.
func (hs *holders) load(ctx context.Context, c *caller, ids []int64) error {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	epoch, records := hs.leases.Epoch(), make([]lease.Holder, len(ids))
	for i, id := range ids {
		records[i] = lease.Holder{Lease: id, User: c.info.Username}
	}
	if err := hs.leases.ReadHolders(ctx, records); err != nil {
		return err
	}
	for _, record := range records {
		hs.adopt(record, epoch)
	}
	return nil
}

// adopt takes over a record that was read in an epoch or later, unless this
// server has its own knowledge.
func (hs *holders) adopt(record lease.Holder, epoch int64) holder {
	stored := decodeStanding(record.Value)
	of := holding{record.Lease, record.Grant, record.User}
	h := holder{holding: of, standing: stored, stored: stored, storedIn: epoch}
	if !h.passed {
		return h
	}
	hs.mu.Lock()
	defer hs.mu.Unlock()
	return *hs.addLocked(h)
}

// inspect answers a query, in one batch with the queries of other requests.
func (hs *holders) inspect(ctx context.Context, q lease.Query, timeout time.Duration) inspected {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	found, err := hs.inspections.Do(ctx, q)
	if err != nil {
		return inspected{err: err}
	}
	return found
}

func (hs *holders) inspectAll(ctx context.Context, queries []lease.Query) []inspected {
	findings, err := hs.leases.Inspect(ctx, queries)
	all := make([]inspected, len(queries))
	for i, f := range findings {
		all[i] = inspected{f, err}
	}
	return all
}

// learn applies the result of a request's check. was is the holder before the
// check. The review that follows tells the coordinator.
func (hs *holders) learn(c *caller, was holder, found inspected) {
	hs.mu.Lock()
	defer hs.mu.Unlock()
	if !was.passed && (found.Outside || found.err != nil) {
		return // a stranger leaves no trace
	}
	h := hs.addLocked(was)
	h.update(c, was.doubts, found)
	hs.scheduleLocked(h, c)
}

// update applies the result of a check that began when h had that many doubts.
func (h *holder) update(c *caller, doubts int, found inspected) {
	switch {
	case c.view.generation < h.generation:
	case found.Outside:
		h.standing = standing{}
	case found.err == nil && doubts == h.doubts:
		h.standing = standing{passed: true, firm: h.firm || found.Key != nil, generation: c.view.generation}
	}
}

// review checks the leases that have been used, until the Service is closed.
func (hs *holders) review() {
	ctx := hs.stopper.Context()
	for syncutil.Await(ctx, hs.used) == nil && syncutil.Pause(ctx, reviewDelay) == nil {
		hs.mu.Lock()
		due := hs.due
		hs.due = map[*holder]*caller{}
		hs.mu.Unlock()
		for batch := range slices.Chunk(slices.Collect(maps.Keys(due)), batchSize) {
			hs.recheck(ctx, batch, due)
			hs.storeAll(ctx, batch)
		}
	}
}

func (hs *holders) recheck(ctx context.Context, batch []*holder, callers map[*holder]*caller) {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	queries, doubts := make([]lease.Query, len(batch)), make([]int, len(batch))
	hs.mu.Lock()
	for i, h := range batch {
		queries[i], doubts[i] = callers[h].writeQuery(h.lease), h.doubts
	}
	hs.mu.Unlock()
	found := hs.inspectAll(ctx, queries)
	hs.mu.Lock()
	defer hs.mu.Unlock()
	for i, h := range batch {
		h.update(callers[h], doubts[i], found[i])
	}
}

// storeAll writes the records that the coordinator may lack.
func (hs *holders) storeAll(ctx context.Context, batch []*holder) {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	epoch := hs.leases.Epoch()
	hs.mu.Lock()
	batch = slices.DeleteFunc(slices.Clone(batch), func(h *holder) bool {
		return h.stored == h.standing && h.storedIn == epoch
	})
	hs.mu.Unlock()
	var writes errgroup.Group
	writes.SetLimit(maxWrites)
	for _, h := range batch {
		writes.Go(func() error {
			hs.store(ctx, h)
			return nil
		})
	}
	_ = writes.Wait()
}

// store writes a holder's record. If that fails, the next review tries again.
func (hs *holders) store(ctx context.Context, h *holder) {
	hs.mu.Lock()
	now := h.standing
	hs.mu.Unlock()
	epoch := hs.leases.Epoch()
	record := lease.Holder{Lease: h.lease, User: h.user, Grant: h.grant, Value: now.encode()}
	if hs.leases.WriteHolder(ctx, record) == nil {
		hs.mu.Lock()
		defer hs.mu.Unlock()
		h.stored, h.storedIn = now, epoch
	}
}
