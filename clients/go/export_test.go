package fulcrum

import (
	"context"
	"net"
	"sync/atomic"
	"time"
)

// TwoAddresses is a name with the addresses 127.0.0.2 and 127.0.0.1.
const TwoAddresses = "two.test"

func init() {
	lookupHost = func(ctx context.Context, host string) ([]string, error) {
		if host == TwoAddresses {
			return []string{"127.0.0.2", "127.0.0.1"}, nil
		}
		return net.DefaultResolver.LookupHost(ctx, host)
	}
}

// SkipTime returns a function that advances the clock of the client's mirrors and reads, as if the process had paused.
// Call it before the client's first call.
func (c *Client) SkipTime() func(time.Duration) {
	var skipped atomic.Int64
	c.now = func() time.Time { return time.Now().Add(time.Duration(skipped.Load())) }
	return func(by time.Duration) { skipped.Add(int64(by)) }
}

// Suspend acts as if only the wall clock had advanced.
func (m *Mirror[V]) Suspend(length time.Duration) {
	m.copy.locked(func() { m.copy.proof.sentAtWall -= int64(length) })
}

// Lifetime ends when the mirror stops following the cluster.
func (m *Mirror[V]) Lifetime() context.Context { return m.copy.lifetime }

// Age moves the last renewal into the past, as if the process had paused.
func (l *Lock) Age(by time.Duration) { l.renewedAt.Store(new(l.renewedAt.Load().Add(-by))) }

// RenewedAt returns the time of the last renewal.
func (l *Lock) RenewedAt() time.Time { return *l.renewedAt.Load() }

// MarkUnknown acts as if a group had committed a write without a response.
func (k *Keyspace[V]) MarkUnknown(group uint64) { k.session.markUnknown(group) }

// SendsPosition reports whether reads at the level Session can go to the backups of a group.
func (k *Keyspace[V]) SendsPosition(group uint64) bool {
	return k.session.token().GetGroups()[group].GetIndex() > 0
}

// MakeReturnDue skips the time until the next attempt to return to the first router.
func (c *Client) MakeReturnDue() {
	c.routers.mu.Lock()
	defer c.routers.mu.Unlock()
	c.routers.returnAt = time.Time{}
}

// ConnectionLifetime ends when the client has left and closed its current connections.
func (c *Client) ConnectionLifetime() context.Context { return c.routers.current.Load().lifetime }

// HasClientID reports whether a new write would use an existing client id.
func (c *Client) HasClientID() bool { return c.routers.current.Load().usableID() != nil }

// BreakLock releases the lock of another client, as its expiry would.
func (k *Keyspace[V]) BreakLock(ctx context.Context, key string) error {
	held, err := k.getLock(ctx, key, nil)
	if err != nil {
		return err
	}
	return (&lease{requests: k.requests}).renewOrRelease(ctx, key, held.Token, nil)
}
