package fulcrum

import (
	"context"
	"iter"
	"slices"
	"strings"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// An observer of a lock fails after this time without a response. Routers respond within 10 s.
const observeTimeout = time.Minute

// HeldLock is a lock that a client holds.
type HeldLock[V any] struct {
	// Key is the name of the lock.
	Key string
	// Holder names the client, by default as HOST:PID.
	Holder string
	// Token is the fencing token.
	Token uint64
	// Age is the time since the client has acquired the lock.
	Age time.Duration

	value []byte
	codec Codec[V]
}

// Value returns the value of [Keyspace.Campaign], or the zero value if it has no bytes. It fails with [ErrCodec].
func (h *HeldLock[V]) Value() (none V, _ error) {
	if len(h.value) == 0 {
		return none, nil
	}
	entry, err := h.codec.decode(h.Key, &pb.Value{Value: h.value})
	return entry.Value, err
}

// HeldLock reads a lock, for example to find the leader of an election. It returns nil if the lock is free. It fails
// with [ErrInvalid] in async and leaderless keyspaces.
func (k *Keyspace[V]) HeldLock(ctx context.Context, key string) (*HeldLock[V], error) {
	held, err := k.getLock(ctx, key, nil)
	return k.heldLockOf(held), err
}

// ObserveLock yields the result of [Keyspace.HeldLock] now, and after each change of the holder. A slow reader skips
// holders. An error is the last item. It fails with [ErrUnavailable] if ctx ends, or after 60 s without a response.
func (k *Keyspace[V]) ObserveLock(ctx context.Context, key string) iter.Seq2[*HeldLock[V], error] {
	return func(yield func(*HeldLock[V], error) bool) {
		var known *uint64
		for {
			limited, cancel := context.WithTimeout(ctx, observeTimeout)
			held, err := k.getLock(limited, key, known)
			cancel()
			if err != nil {
				yield(nil, err)
				return
			}

			token := held.GetToken()
			if (known == nil || *known != token) && !yield(k.heldLockOf(held), nil) {
				return
			}
			known = &token
		}
	}
}

// Locks lists the locks that are held, ordered by name. The client's timeout applies to each page of 1,000 locks. It
// fails like [Keyspace.HeldLock].
func (k *Keyspace[V]) Locks(ctx context.Context) ([]*HeldLock[V], error) {
	request := &pb.ListLocksRequest{Keyspace: k.name}
	var locks []*HeldLock[V]
	for {
		page := &pb.ListLocksResponse{}
		limited, cancel := k.client.limit(ctx)
		err := k.client.unary(limited, &retries{}, "Kv/ListLocks", request, page)
		cancel()
		if err != nil {
			return nil, err
		}

		for _, held := range page.Locks {
			locks = append(locks, k.heldLockOf(held))
		}
		if request.ResumeToken = page.ResumeToken; len(page.ResumeToken) == 0 {
			slices.SortFunc(locks, func(left, right *HeldLock[V]) int { return strings.Compare(left.Key, right.Key) })
			return locks, nil
		}
	}
}

func (k *Keyspace[V]) heldLockOf(held *pb.HeldLock) *HeldLock[V] {
	if held == nil {
		return nil
	}
	age := time.Duration(held.AgeMs) * time.Millisecond
	return &HeldLock[V]{string(held.Name), held.Holder, held.Token, age, held.Value, k.codec}
}

// getLock reads a lock. The router delays its response while the lock has the token known.
func (q requests) getLock(ctx context.Context, key string, known *uint64) (*pb.HeldLock, error) {
	ctx, cancel := q.client.limit(ctx)
	defer cancel()
	request := &pb.GetLockRequest{Keyspace: q.name, Name: []byte(key), WaitWhileToken: known}
	response := &pb.GetLockResponse{}
	err := q.client.unary(ctx, &retries{}, "Kv/GetLock", request, response)
	return response.Lock, err
}
