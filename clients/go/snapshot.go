package fulcrum

import (
	"context"
	"iter"
	"runtime"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// snapshotReleaseTimeout is short, because a snapshot also expires by itself.
const snapshotReleaseTimeout = 2 * time.Second

// Snapshot has keyspaces at one cut. [Keyspace.At] gives access to keys. It is safe for concurrent use.
//
// The client renews a snapshot for up to 24 hours, until it is closed or garbage collected.
type Snapshot struct{ *snapshotLease }

// snapshotLease renews a snapshot without keeping it reachable.
type snapshotLease struct {
	client   *Client
	token    []byte
	lifetime context.Context
	end      context.CancelFunc
}

// Snapshot takes a snapshot of keyspaces, for reads of any size. It contains every write that was acknowledged before
// the call, and each transaction wholly or not at all. It fails with [ErrInvalid] for a leaderless keyspace.
//
// The context limits only this call. The caller must call [Snapshot.Close]. A watch after the snapshot must begin
// within 60 s of that close.
func (c *Client) Snapshot(ctx context.Context, keyspaces ...string) (*Snapshot, error) {
	return c.beginSnapshot(ctx, &pb.BeginSnapshotRequest{Keyspaces: keyspaces})
}

// SnapshotWithHistory is like [Client.Snapshot], but the groups keep the later changes, as they do after a watch. A
// watch after the snapshot can therefore begin more than 60 s after its close.
func (c *Client) SnapshotWithHistory(ctx context.Context, keyspaces ...string) (*Snapshot, error) {
	return c.beginSnapshot(ctx, &pb.BeginSnapshotRequest{Keyspaces: keyspaces, KeepHistory: true})
}

func (c *Client) beginSnapshot(ctx context.Context, request *pb.BeginSnapshotRequest) (*Snapshot, error) {
	ctx, cancel := c.limit(ctx)
	defer cancel()
	begun := &pb.BeginSnapshotResponse{}
	if err := c.unary(ctx, &retries{}, "Kv/BeginSnapshot", request, begun); err != nil {
		return nil, err
	}

	held := &snapshotLease{client: c, token: begun.Snapshot}
	held.lifetime, held.end = context.WithCancel(c.lifetime)
	c.leases.Store(held, nil)
	go held.renew(time.Duration(begun.KeepEveryMs) * time.Millisecond)

	snapshot := &Snapshot{held}
	runtime.AddCleanup(snapshot, func(held *snapshotLease) { go held.release(context.Background()) }, held)
	return snapshot, nil
}

// Close releases the snapshot. It always returns nil: after a failure, the snapshot expires within 60 s.
func (s *Snapshot) Close() error {
	_ = s.release(context.Background())
	return nil
}

func (s *Snapshot) readOptions() (*pb.ReadOptions, error) {
	if s.lifetime.Err() != nil {
		const reason = "the snapshot is closed; nothing was read; finish all reads before Close"
		return nil, newError(ErrInvalid, "SNAPSHOT_LOST", reason)
	}
	// Without a level, the client would take that of the receipt for the keyspace's default.
	return &pb.ReadOptions{Snapshot: s.token, Consistency: Eventual.wire}, nil
}

// renew ignores errors, because the next read reports a loss.
func (l *snapshotLease) renew(period time.Duration) {
	for sleep(l.lifetime, period) {
		l.client.keepSnapshot(l.lifetime, l.token, period)
	}
}

func (l *snapshotLease) release(ctx context.Context) error {
	l.end()
	if _, isHeld := l.client.leases.LoadAndDelete(l); !isHeld {
		return nil
	}
	return l.client.endSnapshot(ctx, l.token)
}

// SnapshotKeyspace is a keyspace within a snapshot. If the snapshot is closed or lost, its reads fail with [ErrInvalid]
// and the code SNAPSHOT_LOST. Start again with a new snapshot then.
type SnapshotKeyspace[V any] struct{ view *Keyspace[V] }

// At returns the keyspace within a snapshot. Its reads fail with [ErrInvalid] if the snapshot lacks the keyspace.
func (k *Keyspace[V]) At(snapshot *Snapshot) SnapshotKeyspace[V] {
	if snapshot == nil {
		panic("fulcrum: the snapshot of At is nil; check the error of Client.Snapshot")
	}
	own := newSession(nil)
	own.snapshot = snapshot
	return SnapshotKeyspace[V]{&Keyspace[V]{requests: requests{keyspace: k.keyspace, session: own}, codec: k.codec}}
}

// Get returns the value of a key. It fails with [ErrNotFound] if the key had none.
func (k SnapshotKeyspace[V]) Get(ctx context.Context, key string) (Entry[V], error) {
	return k.view.Get(ctx, key)
}

// GetMany reads any number of keys. The entries are in the order of the keys. A key without a value has a nil entry.
func (k SnapshotKeyspace[V]) GetMany(ctx context.Context, keys []string) ([]*Entry[V], error) {
	return k.view.GetMany(ctx, keys)
}

// Scan yields the keys of a range in order. It resumes and fails like [Keyspace.Scan].
func (k SnapshotKeyspace[V]) Scan(ctx context.Context, keys Range) iter.Seq2[Entry[V], error] {
	return k.view.Scan(ctx, keys)
}

// Count returns the number of keys in a range.
func (k SnapshotKeyspace[V]) Count(ctx context.Context, keys Range) (int, error) {
	return k.view.Count(ctx, keys)
}
