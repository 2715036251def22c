package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// cleanUpWait is how long a cancelled acquire waits for the release of a lock that it may still get. The release then
// continues in the background.
const cleanUpWait = time.Second

// Lock is a lock that this client holds. It renews itself until it is released or lost.
type Lock struct {
	*lease
	key   string
	token uint64
}

// heldKey marks the context of a lock, and those that derive from it.
type heldKey struct {
	keyspace *keyspace
	key      string
}

// checkNotNested rejects a wait that only the end of the same lock can end. That end would also cancel it.
func (q requests) checkNotNested(ctx context.Context, key string) error {
	held, _ := ctx.Value(heldKey{q.keyspace, key}).(*Lock)
	_, hasDeadline := ctx.Deadline()
	if held == nil || held.Context().Err() != nil || hasDeadline || ctx.Done() == nil {
		return nil
	}
	return invalid("the context belongs to the lock %q, and locks are not reentrant; pass the held lock on", key)
}

// Key returns the key of the lock.
func (l *Lock) Key() string { return l.key }

// Token returns the fencing token, which grows with each holder.
func (l *Lock) Token() uint64 { return l.token }

// Context returns a context that ends when the lock is lost or released. See [Lease.Context].
func (l *Lock) Context() context.Context { return l.ctx }

// Err returns [ErrLeaseLost] if another client may hold the lock, and otherwise nil. See [Lease.Err].
func (l *Lock) Err() error { return l.loss() }

// Unlock releases the lock. It also works with a context that has ended. It fails with [ErrLeaseLost] if the lock was
// lost before. After other errors, the lock expires by itself.
func (l *Lock) Unlock(ctx context.Context) error { return l.release(ctx) }

// Lock waits in the queue of a lock, and acquires it. Only ctx limits the wait, and ctx has no effect afterwards. The
// option is a [TTL] as for [Keyspace.Lease]. It fails with [ErrUnavailable] if ctx ends first, and with [ErrInvalid] in
// async and leaderless keyspaces. A failed call leaves no lock held.
func (k *Keyspace[V]) Lock(ctx context.Context, key string, options ...WriteOption) (*Lock, error) {
	return k.acquire(ctx, key, nil, options)
}

// Campaign is like [Keyspace.Lock], but stores a value in the lock's key. In an election, the value names the leader.
func (k *Keyspace[V]) Campaign(ctx context.Context, key string, value V, options ...WriteOption) (*Lock, error) {
	encoded, err := k.codec.encode(key, value)
	if err != nil {
		return nil, err
	}
	return k.acquire(ctx, key, slices.Clone(encoded), options)
}

// TryLock makes one attempt to acquire a lock, ahead of its queue. It fails with [ErrLocked] if the lock is held, and
// otherwise like [Keyspace.Lock]. After [ErrUnknownOutcome], the lock may stay taken until its time to live has passed.
func (k *Keyspace[V]) TryLock(ctx context.Context, key string, options ...WriteOption) (*Lock, error) {
	ttl, err := leaseTTL(options)
	if err != nil {
		return nil, err
	}
	return k.tryAcquire(ctx, key, nil, ttl)
}

func (q requests) tryAcquire(ctx context.Context, key string, value []byte, ttl time.Duration) (*Lock, error) {
	if ctx.Err() != nil {
		return nil, interrupted(ctx)
	}

	// The put outlives ctx, because the release needs its outcome.
	lock := &Lock{key: key}
	lock.lease = q.newLease(context.WithValue(ctx, heldKey{q.keyspace, key}, lock), ttl)
	result := make(chan error, 1)
	go func() {
		written, err := lock.put(context.WithoutCancel(ctx), key, value, isAbsent)
		lock.token = written.Version
		result <- err
	}()

	var err error
	select {
	case err = <-result:
	case <-ctx.Done():
		err = interrupted(ctx)
	}
	if err == nil {
		return lock, nil
	}

	released := make(chan error, 1)
	go func() { released <- lock.release(ctx) }()
	select {
	case <-released:
	case <-time.After(cleanUpWait):
	}
	if errors.Is(err, ErrConditionFailed) || errors.Is(err, ErrLeaseLost) {
		return nil, newError(ErrLocked, "LOCK_HELD", "another client holds the lock %q; wait for it with Lock", key)
	}
	return nil, err
}

// acquire queues again after each failed attempt.
func (q requests) acquire(ctx context.Context, key string, value []byte, options []WriteOption) (*Lock, error) {
	ttl, err := leaseTTL(options)
	if err := cmp.Or(err, q.checkNotNested(ctx, key)); err != nil {
		return nil, err
	}

	for failures := 1; ; failures++ {
		lock, err := q.acquireInTurn(ctx, key, value, ttl)
		// A put with an unknown outcome expires by itself.
		if !errors.Is(err, ErrLocked) && !errors.Is(err, ErrUnavailable) && !errors.Is(err, ErrUnknownOutcome) {
			return lock, err
		}
		if backOff(ctx, failures) {
			continue
		}

		if ctx.Err() == context.Canceled {
			return nil, interrupted(ctx)
		}
		const format = "the lock %q was not acquired in time (%s); retry later"
		return nil, newError(ErrUnavailable, "LOCK_TIMEOUT", format, key, summary(asError(err))).causedBy(ctx.Err())
	}
}

func (q requests) acquireInTurn(ctx context.Context, key string, value []byte, ttl time.Duration) (*Lock, error) {
	request := &pb.AwaitLockRequest{Keyspace: q.name, Key: []byte(key)}
	queue := resumable{lifetime: context.WithoutCancel(ctx), method: "Kv/AwaitLock", request: request}
	defer queue.close()

	// The wait is no call with a deadline, so its end does not count against the router.
	wait, stopWaiting := context.WithCancel(context.WithoutCancel(ctx))
	defer stopWaiting()
	defer context.AfterFunc(ctx, stopWaiting)()

	// A message means that it is this client's turn. The stream stays open during the put, which keeps the turn.
	r := &retries{}
	err := queue.next(wait, q.client, r, &pb.AwaitLockResponse{})
	switch {
	case err == nil:
		return q.tryAcquire(ctx, key, value, ttl)
	case ctx.Err() == nil:
		return nil, err
	case r.failures > 1:
		return nil, r.first
	default:
		return nil, newError(ErrLocked, "LOCK_HELD", "the turn did not come")
	}
}
