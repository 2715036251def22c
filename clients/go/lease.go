package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

const (
	defaultLeaseTTL = 10 * time.Second
	// A shorter lease would not outlast a failover.
	minLeaseTTL = 5 * time.Second
	maxLeaseTTL = 10 * time.Minute

	pauseAfterFailedRenewal = 100 * time.Millisecond

	// Percentages of the time to live. The rest after lostAfter allows for clock drift.
	renewAfter     = 33
	renewalTimeout = 25
	lostAfter      = 90
)

// Groups protect a put against steps of wall clocks only if it has a condition. This one always holds.
var alwaysHolds = &pb.Condition{Must: &pb.Condition_UnchangedSince{UnchangedSince: math.MaxInt64}}

// Lease is a set of keys that expire when the client stops renewing them. It is safe for concurrent use.
type Lease[V any] struct {
	*lease
	codec Codec[V]
}

// lease is the part that leases and locks share.
type lease struct {
	requests
	ttl time.Duration
	ctx context.Context
	end context.CancelCauseFunc
	// Every key lives at least ttl from renewedAt. It is nil before the first put.
	renewedAt atomic.Pointer[time.Time]

	// Puts, renewals and the release take turns, so that each has the current versions.
	turn     sync.Mutex
	versions map[string]uint64
	// isLock is set if versions has the name of a lock and its fencing token.
	isLock bool
	// changed is the loss of a key that has expired or was replaced. The release can discover it after the end.
	changed error
}

// Lease starts a lease without keys. The caller must release it. Its option is a [TTL] from 5 s to 10 minutes, by default
// 10 s. It fails with [ErrInvalid] for other options.
func (k *Keyspace[V]) Lease(options ...WriteOption) (*Lease[V], error) {
	parsed, err := parseOptions("a lease", options, ttlOption)
	if err != nil {
		return nil, err
	}
	ttl, err := leaseTTL(parsed)
	if err != nil {
		return nil, err
	}
	return &Lease[V]{k.newLease(context.Background(), ttl), k.codec}, nil
}

func leaseTTL(parsed writeOptions) (time.Duration, error) {
	if parsed.ttlMs == 0 {
		return defaultLeaseTTL, nil
	}
	ttl := time.Duration(parsed.ttlMs) * time.Millisecond
	if ttl < minLeaseTTL || ttl > maxLeaseTTL {
		return 0, invalid("the time to live of a lease or lock is %v; use %v to %v", ttl, minLeaseTTL, maxLeaseTTL)
	}
	return ttl, nil
}

// newLease takes only the values of ctx.
func (q requests) newLease(ctx context.Context, ttl time.Duration) *lease {
	l := &lease{requests: q, ttl: ttl, versions: map[string]uint64{}}
	l.ctx, l.end = context.WithCancelCause(context.WithoutCancel(ctx))
	q.client.leases.Store(l, nil)
	return l
}

// Put sets one of at most 1,024 keys, and renews it from then on. Its option is a condition. It fails with
// [ErrConditionFailed], with [ErrLeaseLost] if the lease has ended, and with [ErrInvalid] in async and leaderless
// keyspaces.
func (l *Lease[V]) Put(ctx context.Context, key string, value V, options ...WriteOption) (Written, error) {
	parsed, err := parseOptions("Lease.Put", options, conditionOption)
	if err != nil {
		return Written{}, err
	}
	encoded, err := l.codec.encode(key, value)
	if err != nil {
		return Written{}, err
	}
	return l.put(ctx, key, encoded, cmp.Or(parsed.condition, alwaysHolds))
}

// Release stops renewing, and deletes the keys that are unchanged. It also works with a context that has ended. It fails
// with [ErrLeaseLost] if the lease was lost before. After other errors, the keys expire by themselves.
func (l *Lease[V]) Release(ctx context.Context) error { return l.release(ctx) }

// Context returns a context that ends when the lease is lost or released. After a loss, its [context.Cause] matches
// [ErrLeaseLost].
func (l *Lease[V]) Context() context.Context { return l.ctx }

// Err returns [ErrLeaseLost] if another client may hold the keys, and otherwise nil. A process can pause after this
// check, so fence important writes.
func (l *Lease[V]) Err() error { return l.loss() }

func (l *lease) loss() error {
	if l.until(lostAfter) <= 0 {
		l.end(leaseLost("it was not renewed in time"))
	}
	if cause := context.Cause(l.ctx); errors.Is(cause, ErrLeaseLost) {
		return cause
	}
	return nil
}

func leaseLost(reason string) error {
	return newError(ErrLeaseLost, "LEASE_LOST", "the lease was lost: %s; stop the work that it protects", reason)
}

func (l *lease) hasEnded() bool { return l.loss() != nil || l.ctx.Err() != nil }

// until returns the time until this percentage of the time to live has passed since the last renewal.
func (l *lease) until(percent time.Duration) time.Duration {
	renewedAt := l.renewedAt.Load()
	if renewedAt == nil {
		return l.ttl
	}
	return l.ttl*percent/100 - time.Since(*renewedAt)
}

func (l *lease) put(ctx context.Context, key string, value []byte, condition *pb.Condition) (Written, error) {
	ctx, cancel := l.client.limit(ctx)
	defer cancel()
	if err := l.checkLeaseMode(ctx); err != nil {
		return Written{}, err
	}
	put := writeOptions{ttlMs: uint64(l.ttl.Milliseconds()), condition: condition}.put(key, value)
	return l.add(key, func() (Written, error) { return l.apply(OutsideTransaction(ctx), put) })
}

// add sends the first write of a key or a lock, and renews it from then on.
func (l *lease) add(key string, write func() (Written, error)) (Written, error) {
	l.turn.Lock()
	defer l.turn.Unlock()
	if l.hasEnded() {
		return Written{}, leaseLost("it had ended before the put")
	}
	if len(l.versions) >= batchMaxKeys && l.versions[key] == 0 {
		return Written{}, invalid("a lease has at most 1,024 keys")
	}

	oldestWriteAt := time.Now()
	written, err := write()
	if err != nil {
		return Written{}, err
	}
	l.versions[key] = written.Version

	// After a late response, the key may have expired already. Waiting puts must not delay a renewal either.
	earlier := l.renewedAt.Load()
	if earlier != nil {
		oldestWriteAt = *earlier
	}
	if time.Since(oldestWriteAt) < l.ttl*renewAfter/100 || !l.renew() {
		l.renewedAt.Store(&oldestWriteAt)
	}
	if earlier == nil {
		go l.keepAlive()
		go l.awaitLoss()
	}
	return written, l.loss()
}

// checkLeaseMode rejects the modes in which two clients could hold the same key.
func (q requests) checkLeaseMode(ctx context.Context) error {
	mode, err := q.mode(ctx)
	if err != nil || !isWeak(mode) {
		return err
	}
	// The next call asks again, because the keyspace may be created again in another mode.
	q.setMode(0)
	return newError(ErrInvalid, "NOT_IN_MODE", "leases and locks need the mode sync, raft or paxos; nothing was applied")
}

func (l *lease) keepAlive() {
	for sleep(l.ctx, max(l.until(renewAfter), pauseAfterFailedRenewal)) {
		l.turn.Lock()
		l.renew()
		l.turn.Unlock()
	}
}

// awaitLoss ends the context in time, even while a put or a renewal waits.
func (l *lease) awaitLoss() {
	for !l.hasEnded() {
		sleep(l.ctx, l.until(lostAfter))
	}
}

// renew reports whether all keys were renewed in time. A response after the end of the lease does not revive it.
func (l *lease) renew() bool {
	ctx, cancel := context.WithTimeout(l.ctx, l.ttl*renewalTimeout/100)
	defer cancel()

	sentAt := time.Now()
	renewal := &pb.Write_Renew_{Renew: &pb.Write_Renew{TtlMs: uint64(l.ttl.Milliseconds())}}
	err := l.writeAll(ctx, func(key string) *pb.Write { return &pb.Write{Key: []byte(key), Mutation: renewal} })
	if err != nil || l.hasEnded() {
		return false
	}
	l.renewedAt.Store(&sentAt)
	return true
}

func (l *lease) release(ctx context.Context) error {
	lost := l.loss()
	l.end(nil)
	l.turn.Lock()
	defer l.turn.Unlock()
	defer l.client.leases.Delete(l)

	ctx, cancel := l.client.limit(context.WithoutCancel(ctx))
	defer cancel()
	err := l.writeAll(ctx, writeOptions{}.delete)
	clear(l.versions)
	return cmp.Or(lost, l.changed, err)
}

// writeAll writes each key that still has the version of this lease. A key with another version ends the lease.
func (l *lease) writeAll(ctx context.Context, writeOf func(key string) *pb.Write) error {
	if len(l.versions) == 0 {
		return nil
	}
	var writes []*pb.Write
	for key, version := range l.versions {
		write := writeOf(key)
		if l.isLock {
			return l.renewOrRelease(ctx, key, version, write.GetRenew())
		}
		write.Condition = versionIs(version)
		writes = append(writes, write)
	}

	items, _, err := l.batch(ctx, writes)
	for index, item := range items {
		if item.GetOutcome().GetConditionFailed() != nil {
			l.changed = leaseLost(fmt.Sprintf("the key %q has expired or was changed", writes[index].Key))
			l.end(l.changed)
		}
		if item.GetError() != nil {
			err = errorOf(item.GetError())
		}
	}
	return err
}
