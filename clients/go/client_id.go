package fulcrum

import (
	"context"
	"sync"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

const (
	// Groups accept a client id for at least 30 minutes.
	renewIDAfter = time.Minute
	// The client changes a connection in the last quarter of its time, at most this long before it retires.
	changeAhead = 5 * time.Second
)

// clientID numbers writes and transactions. Groups keep the outcomes of all writes from the lowest unfinished one.
type clientID struct {
	issued     *pb.OpenSessionResponse
	receivedAt time.Time
	socket     *socket

	mu                     sync.Mutex
	unfinished             map[uint64]bool
	lastSequence, lowWater uint64
}

// clientID returns the id for a new call.
func (c *Client) clientID(ctx context.Context) (*clientID, error) {
	id := c.routers.use().usableID()
	if id.isFresh() {
		return id, nil
	}

	err := c.call(ctx, &retries{}, func(current *router) (err error) {
		if err := current.takeTurn(ctx, current.idTurn); err != nil {
			return err
		}
		defer func() { <-current.idTurn }()
		// The calls that have waited behind a failed request must not each try the same router.
		if c.routers.current.Load() != current {
			return retired(current.address)
		}
		if id = current.usableID(); !id.isFresh() {
			id, err = current.fetchID(ctx)
		}
		return err
	})
	return id, err
}

// usableID returns the id, or nil. An id ends with its connection. Copies of a process would otherwise share it.
func (r *router) usableID() *clientID {
	if id := r.id.Load(); id != nil && id.socket.acceptsCalls() {
		return id
	}
	return nil
}

func (r *router) fetchID(ctx context.Context) (*clientID, error) {
	issued := &pb.OpenSessionResponse{}
	if err := r.unary(ctx, "Kv/OpenSession", &pb.OpenSessionRequest{}, issued); err != nil {
		return nil, err
	}
	id := &clientID{issued: issued, receivedAt: time.Now(), socket: r.openSocket(), unfinished: map[uint64]bool{}}
	r.id.Store(id)
	return id, nil
}

func (id *clientID) isFresh() bool { return id != nil && time.Since(id.receivedAt) < renewIDAfter }

// isChangeDue reports whether it is time to replace the connection that fetched this id.
func (id *clientID) isChangeDue() bool {
	retiresIn := time.Duration(id.issued.RetiresInMs) * time.Millisecond
	return retiresIn > 0 && time.Since(id.receivedAt) >= retiresIn-min(retiresIn/4, changeAhead)
}

// nowMs estimates the time of the cluster, in milliseconds since the Unix epoch.
func (id *clientID) nowMs() uint64 {
	return id.issued.IssuedAtMs + uint64(time.Since(id.receivedAt).Milliseconds())
}

// beginWrite returns the idempotency key of a new write, which holds back the low-water mark until endWrite.
func (id *clientID) beginWrite() *pb.IdempotencyKey {
	key := &pb.IdempotencyKey{Client: id.issued.Client, IssuedAtMs: id.issued.IssuedAtMs, Tracked: true}
	id.mu.Lock()
	defer id.mu.Unlock()
	id.lastSequence++
	id.unfinished[id.lastSequence] = true
	for !id.unfinished[id.lowWater] {
		id.lowWater++
	}

	key.Sequence, key.LowWater = id.lastSequence, id.lowWater
	return key
}

func (id *clientID) endWrite(key *pb.IdempotencyKey) {
	id.mu.Lock()
	defer id.mu.Unlock()
	delete(id.unfinished, key.Sequence)
}

func (c *Client) newTransactionID(ctx context.Context) (*pb.TransactionId, error) {
	id, err := c.clientID(ctx)
	if err != nil {
		return nil, err
	}

	id.mu.Lock()
	defer id.mu.Unlock()
	id.lastSequence++
	return &pb.TransactionId{BegunAtMs: id.nowMs(), Client: id.issued.Client, Sequence: id.lastSequence}, nil
}
