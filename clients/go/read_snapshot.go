package fulcrum

import (
	"context"
	"sync"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

const keepReadSnapshotEvery = time.Minute

// readSnapshot is the snapshot that a router gives to one long scan, count or batch. Only the package knows how far the
// application has read, and whether all responses have arrived. It therefore renews and ends the snapshot. It ignores
// errors, because the read reports a loss, and an idle snapshot expires.
type readSnapshot struct {
	client *Client
	token  []byte
	keptAt time.Time
}

// observe takes the field Snapshot of a response.
func (s *readSnapshot) observe(token []byte) {
	if len(token) > 0 {
		s.token, s.keptAt = token, s.client.now()
	}
}

// keep renews the snapshot if that is due. There is no timer, so that the snapshot of an idle reader expires.
func (s *readSnapshot) keep() {
	if s.token == nil || s.client.now().Sub(s.keptAt) < keepReadSnapshotEvery {
		return
	}
	s.keptAt = s.client.now()
	go s.client.keepSnapshot(s.client.lifetime, s.token, keepReadSnapshotEvery)
}

// end releases the snapshot in the background. The client waits for that when it closes.
func (s *readSnapshot) end() {
	if s.token == nil {
		return
	}
	ending := &snapshotRelease{client: s.client, token: s.token}
	s.token = nil
	s.client.leases.Store(ending, nil)
	go ending.release(context.Background())
}

// snapshotRelease ends a snapshot once. Each call of release waits for the response.
type snapshotRelease struct {
	client *Client
	token  []byte
	once   sync.Once
}

func (r *snapshotRelease) release(ctx context.Context) error {
	defer r.client.leases.Delete(r)
	r.once.Do(func() { _ = r.client.endSnapshot(ctx, r.token) })
	return nil
}

func (c *Client) keepSnapshot(ctx context.Context, token []byte, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_ = c.unary(ctx, &retries{}, "Kv/KeepSnapshot", &pb.KeepSnapshotRequest{Snapshot: token}, &pb.KeepSnapshotResponse{})
}

func (c *Client) endSnapshot(ctx context.Context, token []byte) error {
	ctx, cancel := context.WithTimeout(ctx, snapshotReleaseTimeout)
	defer cancel()
	return c.unary(ctx, &retries{}, "Kv/EndSnapshot", &pb.EndSnapshotRequest{Snapshot: token}, &pb.EndSnapshotResponse{})
}
