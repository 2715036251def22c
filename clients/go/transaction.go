package fulcrum

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

const rangeMaxRows = 1024

// Tx is one attempt of a transaction. [Keyspace.In] gives access to keys. It is safe for concurrent use.
//
// After a call on it has failed, the attempt does not commit, even if the function ignores the error. Only
// [ErrNotFound], and [ErrCodec] of a read, leave the attempt valid.
type Tx struct {
	client *Client

	mu       sync.Mutex
	reader   *reader
	sessions map[*session]bool
	keys     map[keyName]*keyState
	// written has the written keys, in the order of their first writes.
	written    []*keyState
	writeCount int
	ranges     []*pb.CommitRequest_CheckedRange
	conditions []*pb.CommitRequest_KeyCondition
	fences     []*pb.CommitRequest_Fence

	failure error
	// incompleteCalls counts inner transactions that are running, or have failed after a write.
	incompleteCalls        int
	hasEnded, hasCommitted bool

	// version and receipt are the result of a commit on one group.
	version uint64
	receipt *Receipt
}

// TxKeyspace is a keyspace within a transaction. Reads see the transaction's own writes. The commit checks that no read
// has changed. Writes are buffered until the commit, and fail only on wrong arguments.
type TxKeyspace[V any] struct {
	tx       *Tx
	keyspace *Keyspace[V]
}

// In returns the keyspace within a transaction.
func (k *Keyspace[V]) In(tx *Tx) TxKeyspace[V] { return TxKeyspace[V]{tx, k} }

// Get returns the value of a key. It fails with [ErrNotFound] if the key has none. A value that the transaction has
// written has no version and no expiry yet.
func (k TxKeyspace[V]) Get(ctx context.Context, key string) (Entry[V], error) {
	values, err := k.tx.get(ctx, k.keyspace.requests, []string{key})
	if err != nil {
		return Entry[V]{}, err
	}
	return k.keyspace.codec.decodeOnly(key, values[0])
}

// GetMany reads several keys in one request. A key without a value has a nil entry.
func (k TxKeyspace[V]) GetMany(ctx context.Context, keys []string) ([]*Entry[V], error) {
	values, err := k.tx.get(ctx, k.keyspace.requests, keys)
	if err != nil {
		return nil, err
	}
	return k.keyspace.codec.decodeMany(keys, values)
}

// Scan returns the entries of a range. The commit checks that no key of the range was written, created or deleted. If
// the limit ends the read, the check ends at the last entry. It fails with [ErrInvalid] unless the prefix contains a
// whole partition key, and if the result would have more than 1,024 entries.
func (k TxKeyspace[V]) Scan(ctx context.Context, keys Range) ([]Entry[V], error) {
	var visible map[string]*pb.Value
	err := k.tx.use(k.keyspace.requests, func() (err error) {
		visible, err = k.tx.scan(ctx, k.keyspace.name, keys)
		return err
	})
	if err != nil {
		return nil, err
	}

	names := slices.Sorted(maps.Keys(visible))
	if keys.Reverse {
		slices.Reverse(names)
	}
	if keys.Limit > 0 {
		names = names[:min(keys.Limit, len(names))]
	}
	entries := make([]Entry[V], len(names))
	for index, key := range names {
		if entries[index], err = decodeRow(k.keyspace.codec, keys, key, visible[key]); err != nil {
			return nil, err
		}
	}
	return entries, nil
}

// Put sets the value of a key at the commit. Its option is [TTL] or [KeepExpiry], which follows the transaction's
// earlier writes. By default, the value never expires, even if the key had an expiry.
func (k TxKeyspace[V]) Put(key string, value V, options ...WriteOption) error {
	parsed, optionErr := parseOptions("Put in a transaction", options, ttlOption, keepOption)
	encoded, codecErr := k.keyspace.codec.encode(key, value)
	return k.tx.write(k.keyspace.requests, parsed.put(key, encoded), cmp.Or(optionErr, codecErr))
}

// Delete deletes a key at the commit.
func (k TxKeyspace[V]) Delete(key string) error {
	return k.tx.write(k.keyspace.requests, writeOptions{}.delete(key), nil)
}

// Increment adds to a counter at the commit. It needs no read, so concurrent increments do not invalidate each other.
// Its options are those of [Keyspace.Increment].
func (k TxKeyspace[V]) Increment(key string, by int64, options ...WriteOption) error {
	parsed, err := parseOptions("Increment", options, ttlOption, boundOption)
	return k.tx.write(k.keyspace.requests, parsed.increment(key, by), err)
}

// Require makes the transaction commit only if the condition holds before its writes.
func (k TxKeyspace[V]) Require(key string, condition WriteOption) error {
	return k.tx.require(k.keyspace.requests, key, condition)
}

// Fence makes the transaction commit only while the lock is held. The commit then precedes every action of the next
// holder. It fails with [ErrInvalid] if the lock belongs to another client.
func (tx *Tx) Fence(lock *Lock) error {
	if lock == nil {
		panic("fulcrum: the lock of Fence is nil; check the error of Lock or TryLock")
	}
	return tx.use(lock.requests, func() error {
		tx.fences = append(tx.fences, &pb.CommitRequest_Fence{Keyspace: lock.name, Name: []byte(lock.key), Token: lock.token})
		return nil
	})
}

// use runs a call of the application, and remembers its failure.
func (tx *Tx) use(q requests, call func() error) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.hasEnded {
		return invalid("the function of the transaction has returned; wait for its goroutines inside it")
	}

	if q.client != tx.client {
		tx.failure = cmp.Or[error](tx.failure, invalid("the keyspace %q belongs to another client", q.name))
	}
	if tx.failure == nil {
		tx.sessions[q.session] = true
		tx.failure = call()
	}
	return tx.failure
}

func (tx *Tx) state(name keyName) *keyState {
	if tx.keys[name] == nil {
		tx.keys[name] = &keyState{keyName: name}
	}
	return tx.keys[name]
}

func (tx *Tx) require(q requests, key string, condition WriteOption) error {
	return tx.use(q, func() error {
		parsed, err := parseOptions("Require", []WriteOption{condition}, conditionOption)
		required := &pb.CommitRequest_KeyCondition{Keyspace: q.name, Key: []byte(key), Condition: parsed.condition}
		tx.conditions = append(tx.conditions, required)
		return err
	})
}

func (tx *Tx) write(q requests, step *pb.Write, argumentErr error) error {
	return tx.use(q, func() error {
		state := tx.state(keyName{q.name, string(step.Key)})
		if len(state.steps) == 0 {
			tx.written = append(tx.written, state)
		}

		// A put or delete replaces the earlier steps, unless it keeps their expiry or a bound must still be checked.
		hasBound := func(earlier *pb.Write) bool { return isIncrement(earlier) && earlier.GetIncrement().AtLeast != nil }
		if !isIncrement(step) && !step.GetPut().GetKeepExpiry() && !slices.ContainsFunc(state.steps, hasBound) {
			state.steps = nil
		}
		state.steps = append(state.steps, step)
		tx.writeCount++
		return argumentErr
	})
}

// get returns none or one value for each key.
func (tx *Tx) get(ctx context.Context, q requests, keys []string) ([][]*pb.Value, error) {
	values := make([][]*pb.Value, len(keys))
	err := tx.use(q, func() error {
		states := make([]*keyState, len(keys))
		for index, key := range keys {
			states[index] = tx.state(keyName{q.name, key})
		}
		if err := tx.observe(ctx, states); err != nil {
			return err
		}

		for index, state := range states {
			value, err := state.overlay(state.observed.GetValue())
			if err != nil {
				return err
			}
			values[index] = valuesOf(value, nil)
		}
		return nil
	})
	return values, err
}

// observe reads the keys whose stored values matter, and were not read yet.
func (tx *Tx) observe(ctx context.Context, states []*keyState) error {
	var unread []keyName
	isListed := map[keyName]bool{}
	for _, state := range states {
		dependsOnStored := len(state.steps) == 0 || isIncrement(state.steps[0])
		if state.observed == nil && dependsOnStored && !isListed[state.keyName] {
			unread = append(unread, state.keyName)
			isListed[state.keyName] = true
		}
	}
	if len(unread) == 0 {
		return nil
	}

	results, err := tx.reader.read(ctx, unread, nil)
	if err != nil {
		return err
	}
	tx.addToSessions(results.Receipts)
	for index, name := range unread {
		tx.keys[name].observed = results.Observed[index]
	}
	return nil
}

// scan returns the stored rows of a range with the buffered writes applied.
func (tx *Tx) scan(ctx context.Context, keyspace string, keys Range) (map[string]*pb.Value, error) {
	if err := keys.resolve(); err != nil {
		return nil, err
	}

	// Each buffered delete can remove a row of the response. The limit 0 asks for the whole range.
	var buffered []*keyState
	request := rangeName{keyspace, keys}
	for _, state := range tx.written {
		if state.keyspace != keyspace || !keys.contains(state.key) {
			continue
		}
		buffered = append(buffered, state)
		if keys.Limit > 0 && state.steps[len(state.steps)-1].GetDelete() != nil {
			request.Limit++
		}
	}
	if request.Limit > rangeMaxRows || keys.Limit > rangeMaxRows {
		request.Limit = 0
	}

	results, err := tx.reader.read(ctx, nil, []rangeName{request})
	if err != nil {
		return nil, err
	}
	tx.addToSessions(results.Receipts)
	tx.ranges = append(tx.ranges, &pb.CommitRequest_CheckedRange{Keyspace: keyspace, Check: results.Ranges[0].Check})

	visible := map[string]*pb.Value{}
	for _, row := range results.Ranges[0].Rows {
		visible[string(row.Key)] = proto.CloneOf(row.Value)
	}

	// The stored values beyond the last row are unknown, and the caller sees none of these keys.
	rows := results.Ranges[0].Rows
	for _, state := range buffered {
		if request.Limit > 0 && len(rows) == request.Limit {
			last := string(rows[len(rows)-1].Key)
			if state.key != last && (state.key < last) == keys.Reverse {
				continue
			}
		}
		if visible[state.key], err = state.overlay(visible[state.key]); err != nil {
			return nil, err
		}
	}
	maps.DeleteFunc(visible, func(_ string, value *pb.Value) bool { return value == nil })
	return visible, nil
}

// addToSessions gives the receipts to all sessions, because a receipt does not name its keyspace. Routers ignore the
// positions of other keyspaces' groups.
func (tx *Tx) addToSessions(receipts []*Receipt) {
	for each := range tx.sessions {
		each.observe(receipts...)
	}
}
