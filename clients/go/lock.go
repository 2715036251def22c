package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// cleanUpWait is how long a cancelled acquire waits for the release of a lock that it may still get. The release then
// continues in the background.
const cleanUpWait = time.Second

// holderTimeout is the time limit for reading the holder of a lock after a timeout.
const holderTimeout = time.Second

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

// Key returns the name of the lock.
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
// lock never touches the record with the same key. The options are [Holder], and a [TTL] as for [Keyspace.Lease]. It
// fails with [ErrUnavailable] if ctx ends first, and with [ErrInvalid] in async and leaderless keyspaces. After the
// deadline, it takes up to 1 s more to name the holder. A failed call leaves no lock held.
func (k *Keyspace[V]) Lock(ctx context.Context, key string, options ...WriteOption) (*Lock, error) {
	return k.acquire(ctx, key, nil, options)
}

// Campaign is like [Keyspace.Lock], but stores a value in the lock. In an election, the value names the leader.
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
	claim, err := claimOf(nil, options)
	if err != nil {
		return nil, err
	}
	return k.tryAcquire(ctx, key, claim)
}

func claimOf(value []byte, options []WriteOption) (*pb.WriteLockRequest_Acquire, error) {
	parsed, err := parseOptions("a lock", options, ttlOption, holderOption)
	if err != nil {
		return nil, err
	}
	if parsed.holder == "" {
		// Without a host name, the process id remains.
		host, _ := os.Hostname()
		parsed.holder = fmt.Sprintf("%s:%d", host, os.Getpid())
	}
	ttl, err := leaseTTL(parsed)
	return &pb.WriteLockRequest_Acquire{TtlMs: uint64(ttl.Milliseconds()), Holder: parsed.holder, Value: value}, err
}

// writeLock returns the version of the write. It fails with [ErrConditionFailed] if the write was not applied.
func (q requests) writeLock(ctx context.Context, key string, request *pb.WriteLockRequest) (Written, error) {
	ctx, cancel := q.client.limit(ctx)
	defer cancel()
	answer, _, err := q.send(ctx, func(idempotency *pb.IdempotencyKey, token *pb.SessionToken) *pb.PipelineOp {
		request.Keyspace, request.Name, request.Idempotency, request.Session = q.name, []byte(key), idempotency, token
		return &pb.PipelineOp{Op: &pb.PipelineOp_WriteLock{WriteLock: request}}
	})
	if err != nil {
		return Written{}, err
	}

	written := answer.GetWrite()
	if written.GetOutcome() == nil {
		return Written{}, malformedResponse()
	}
	q.observe(ctx, written.Receipt)
	if written.Outcome.GetApplied() == nil {
		return Written{}, conditionFailed(q.name, key, 0)
	}
	return Written{Version: written.Outcome.GetApplied().Version}, nil
}

// renewOrRelease releases the lock if renewal is nil. Another token ends the lease.
func (l *lease) renewOrRelease(ctx context.Context, key string, token uint64, renewal *pb.Write_Renew) error {
	request := &pb.WriteLockRequest{}
	if renewal == nil {
		request.Action = &pb.WriteLockRequest_Release_{Release: &pb.WriteLockRequest_Release{Token: token}}
	} else {
		request.Action = &pb.WriteLockRequest_Renew_{Renew: &pb.WriteLockRequest_Renew{Token: token, TtlMs: renewal.TtlMs}}
	}

	_, err := l.writeLock(ctx, key, request)
	if errors.Is(err, ErrConditionFailed) {
		l.changed = leaseLost(fmt.Sprintf("the lock %q has expired or was released", key))
		l.end(l.changed)
	}
	return err
}

func (q requests) tryAcquire(ctx context.Context, key string, claim *pb.WriteLockRequest_Acquire) (*Lock, error) {
	if ctx.Err() != nil {
		return nil, interrupted(ctx)
	}

	// The write outlives ctx, because the release needs its outcome.
	lock := &Lock{key: key}
	heldCtx := context.WithValue(ctx, heldKey{q.keyspace, key}, lock)
	lock.lease = q.newLease(heldCtx, time.Duration(claim.TtlMs)*time.Millisecond)
	lock.isLock = true
	request := &pb.WriteLockRequest{Action: &pb.WriteLockRequest_Acquire_{Acquire: claim}}
	result := make(chan error, 1)
	go func() {
		written, err := lock.add(key, func() (Written, error) {
			return q.writeLock(context.WithoutCancel(ctx), key, request)
		})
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
	claim, err := claimOf(value, options)
	if err := cmp.Or(err, q.checkNotNested(ctx, key)); err != nil {
		return nil, err
	}

	for failures := 1; ; failures++ {
		lock, err := q.acquireInTurn(ctx, key, claim)
		// After an unknown outcome, the lock expires by itself.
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
		return nil, newError(ErrUnavailable, "LOCK_TIMEOUT", format, key, q.timeoutCause(ctx, key, err)).causedBy(ctx.Err())
	}
}

// timeoutCause names the holder, unless an outage has caused the timeout.
func (q requests) timeoutCause(ctx context.Context, key string, last error) string {
	if errors.Is(last, ErrLocked) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), holderTimeout)
		defer cancel()
		if held, _ := q.getLock(ctx, key, nil); held != nil {
			return fmt.Sprintf("it is held by %s, for %v now", held.Holder, time.Duration(held.AgeMs)*time.Millisecond)
		}
	}
	return summary(asError(last))
}

func (q requests) acquireInTurn(ctx context.Context, key string, claim *pb.WriteLockRequest_Acquire) (*Lock, error) {
	request := &pb.AwaitLockRequest{Keyspace: q.name, Name: []byte(key)}
	queue := resumable{lifetime: context.WithoutCancel(ctx), method: "Kv/AwaitLock", request: request}
	defer queue.close()

	// The wait is no call with a deadline, so its end does not count against the router.
	wait, stopWaiting := context.WithCancel(context.WithoutCancel(ctx))
	defer stopWaiting()
	defer context.AfterFunc(ctx, stopWaiting)()

	// A message means that it is this client's turn. The stream stays open during the write, which keeps the turn.
	r := &retries{}
	err := queue.next(wait, q.client, r, &pb.AwaitLockResponse{})
	switch {
	case err == nil:
		return q.tryAcquire(ctx, key, claim)
	case ctx.Err() == nil:
		return nil, err
	case r.failures > 1:
		return nil, r.first
	default:
		return nil, newError(ErrLocked, "LOCK_HELD", "the turn did not come")
	}
}
