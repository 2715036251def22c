package fulcrum

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

const transactionMaxKeys = 1024

// Tx is one attempt of a transaction. [Keyspace.In] gives access to keys. It is safe for concurrent use.
//
// After a call on it has failed, the attempt does not commit, even if the function ignores the error. Only
// [ErrNotFound], and [ErrCodec] of a read, leave the attempt valid.
type Tx struct {
	client *Client
	// call is nil unless [Client.Transact] has started the transaction.
	call *outerCall

	mu       sync.Mutex
	reader   *reader
	sessions map[*session]bool
	keys     map[keyName]*keyState
	// written has the written keys, in the order of their first writes.
	written    []*keyState
	appends    []*pb.CommitRequest_KeyWrite
	writeCount int
	ranges     []*pb.CommitRequest_CheckedRange
	scanned    map[string]*scannedRows
	conditions []*pb.CommitRequest_KeyCondition
	fences     []*pb.CommitRequest_Fence
	// plainReads has what the function has read outside the transaction. checkedKeys has what it has read through the
	// transaction, and the keys with a condition.
	plainReads, checkedKeys readSet

	// isExplicit is set if [Client.Begin] has started the transaction.
	isExplicit bool
	failure    error
	// incompleteCalls counts inner transactions that are running, or have failed after a write.
	incompleteCalls int
	hasEnded        bool

	// version and receipt are the result of a commit on one group.
	version uint64
	receipt *Receipt
	// appendedKeys is set once the commit is known.
	appendedKeys []string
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
// the limit ends the read, the check ends at the last entry. A prefix with a whole partition key needs only one group.
//
// This call or the commit fails with [ErrInvalid] above 16 ranges or 10,000 entries in all. Keys that an earlier scan
// has covered count towards no limit.
func (k TxKeyspace[V]) Scan(ctx context.Context, keys Range) ([]Entry[V], error) {
	var rows []knownKey
	err := k.tx.use(k.keyspace.requests, func() (err error) {
		rows, err = k.tx.scan(ctx, k.keyspace.name, keys)
		return err
	})
	if err != nil {
		return nil, err
	}

	entries := make([]Entry[V], len(rows))
	for index, row := range rows {
		if entries[index], err = decodeRow(k.keyspace.codec, keys, row.key, row.value); err != nil {
			return nil, err
		}
	}
	return entries, nil
}

// DeleteRange deletes the keys of a range at the commit, and returns their number. It reads the keys like
// [TxKeyspace.Scan], so the range is then empty. The range needs a Prefix, or both Start and End, or all three. It fails
// with [ErrInvalid] for any other range, and above the transaction's limit of 1,024 keys.
func (k TxKeyspace[V]) DeleteRange(ctx context.Context, keys Range) (deleted int, _ error) {
	err := k.tx.use(k.keyspace.requests, func() (err error) {
		isPlain := keys == Range{Prefix: keys.Prefix, Start: keys.Start, End: keys.End}
		if !isPlain || keys == (Range{}) || (keys.Start == "") != (keys.End == "") {
			return invalid("DeleteRange takes only a Prefix, or both Start and End, or all three; nothing was applied")
		}
		deleted, err = k.tx.deleteRange(ctx, k.keyspace.name, keys)
		return err
	})
	return deleted, err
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
	parsed, err := parseOptions("Increment", options, ttlOption, atLeastOption, atMostOption)
	return k.tx.write(k.keyspace.requests, parsed.increment(key, by), err)
}

// Append appends a value at the commit, like [Keyspace.Append]. The transaction's own reads do not see it. All appends
// of a transaction need the same keyspace and partition key. [Tx.AppendedKeys] has their keys.
func (k TxKeyspace[V]) Append(prefix string, value V, options ...WriteOption) error {
	write, err := k.keyspace.appendOf(prefix, value, options)
	return k.tx.use(k.keyspace.requests, func() error {
		k.tx.appends = append(k.tx.appends, &pb.CommitRequest_KeyWrite{Keyspace: k.keyspace.name, Write: write})
		k.tx.writeCount++
		return err
	})
}

// AppendedKeys returns the keys of the appends, in order. It is nil until the transaction is known to have committed.
// With [Client.Transact], keep the Tx of the function's last run, and call this after Transact has returned.
func (tx *Tx) AppendedKeys() []string {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	return tx.appendedKeys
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
	if tx.hasEnded && tx.isExplicit {
		return invalid("the transaction has ended with Commit or Rollback; begin a new one")
	}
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
		tx.checkedKeys.addKey(keyName{q.name, key})
		return err
	})
}

func (tx *Tx) write(q requests, step *pb.Write, argumentErr error) error {
	return tx.use(q, func() error {
		tx.buffer(q.name, step)
		return argumentErr
	})
}

func (tx *Tx) buffer(keyspace string, step *pb.Write) {
	state := tx.state(keyName{keyspace, string(step.Key)})
	if len(state.steps) == 0 {
		tx.written = append(tx.written, state)
	}

	// A put or delete replaces the earlier steps, unless it keeps their expiry or a bound must still be checked.
	if !isIncrement(step) && !step.GetPut().GetKeepExpiry() && !state.hasBound() {
		state.steps = nil
	}
	state.steps = append(state.steps, step)
	tx.writeCount++
}

// get returns none or one value for each key.
func (tx *Tx) get(ctx context.Context, q requests, keys []string) ([][]*pb.Value, error) {
	values := make([][]*pb.Value, len(keys))
	err := tx.use(q, func() error {
		states := make([]*keyState, len(keys))
		for index, key := range keys {
			states[index] = tx.state(keyName{q.name, key})
			if states[index].dependsOnStored() {
				tx.checkedKeys.addKey(states[index].keyName)
			}
		}
		noteKeys(ctx, tx, q.name, keys...)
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
		if state.observed == nil && state.dependsOnStored() && !isListed[state.keyName] {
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
func (tx *Tx) scan(ctx context.Context, keyspace string, keys Range) ([]knownKey, error) {
	if err := keys.resolve(); err != nil {
		return nil, err
	}

	// Later scans and increments need the values.
	keys.KeysOnly = false
	scan := tx.beginScan(keyspace, keys)
	for {
		rows, err := tx.knownRows(scan)
		switch {
		case err != nil:
			return nil, err
		case keys.Limit > 0 && len(rows) == keys.Limit:
			tx.cover(ctx, keyspace, scan.all.through([]byte(rows[keys.Limit-1].key), keys.Reverse))
			return rows, nil
		case scan.isComplete:
			tx.cover(ctx, keyspace, scan.all)
			return rows, nil
		}

		// Each buffered delete can remove a row of the response.
		needed := 0
		if keys.Limit > 0 {
			isKept := func(known knownKey) bool { return !known.isDeleted() }
			deletes := slices.DeleteFunc(tx.knownKeys(scan, scan.unread), isKept)
			needed = min(keys.Limit, math.MaxInt32/2) - len(rows) + len(deletes)
		}
		if err := tx.readPart(ctx, scan, needed); err != nil {
			return nil, err
		}
	}
}

// knownRows returns the first rows of a scan, up to its unread part, with the values that the transaction sees.
func (tx *Tx) knownRows(scan *rangeScan) ([]knownKey, error) {
	keys := tx.knownKeys(scan, scan.known())
	if scan.name.Reverse {
		slices.Reverse(keys)
	}
	rows := keys[:0]
	for _, known := range keys {
		if scan.name.Limit > 0 && len(rows) == scan.name.Limit {
			break
		}
		value, err := known.overlay(known.value)
		if err != nil {
			return nil, err
		}
		if value != nil {
			rows = append(rows, knownKey{known.keyState, value})
		}
	}
	return rows, nil
}

func (tx *Tx) deleteRange(ctx context.Context, keyspace string, keys Range) (deleted int, _ error) {
	// Only the bound of an increment needs a value. The deletes hide the rows from later scans.
	keys.KeysOnly = !slices.ContainsFunc(tx.written, (*keyState).hasBound)
	scan := tx.beginScan(keyspace, keys)
	for {
		for _, known := range tx.knownKeys(scan, scan.all) {
			if !known.isDeleted() {
				tx.buffer(keyspace, writeOptions{}.delete(known.key))
				deleted++
			}
		}
		if len(tx.written) > transactionMaxKeys {
			const advice = "narrow the range, or use the plain range delete, which is not atomic"
			const format = "the transaction deletes a range and has more than %d keys; nothing was applied; " + advice
			return 0, invalid(format, transactionMaxKeys)
		}
		if scan.isComplete {
			tx.cover(ctx, keyspace, scan.all)
			return deleted, nil
		}
		if err := tx.readPart(ctx, scan, transactionMaxKeys+1); err != nil {
			return 0, err
		}
	}
}

// knownKeys returns the keys of a span that a scan has found, or that the transaction has written, in ascending order.
func (tx *Tx) knownKeys(scan *rangeScan, keys span) []knownKey {
	start, _ := searchKey(scan.scanned.rows, keys.start)
	end, _ := searchKey(scan.scanned.rows, keys.end)
	found := scan.scanned.rows[start:max(start, end)]

	known := slices.Clone(found)
	for _, state := range tx.written {
		if state.keyspace != scan.name.keyspace || !keys.contains(state.key) {
			continue
		}
		if index, isFound := searchKey(found, state.key); isFound {
			known[index].keyState = *state
		} else {
			known = append(known, knownKey{keyState: *state})
		}
	}
	slices.SortFunc(known, compareKeys)
	return known
}

func (tx *Tx) readPart(ctx context.Context, scan *rangeScan, limit int) error {
	results, err := tx.reader.read(ctx, nil, []rangeName{scan.request(limit)})
	if err != nil {
		return err
	}
	found := results.Ranges[0]
	tx.addToSessions(results.Receipts)
	tx.ranges = append(tx.ranges, &pb.CommitRequest_CheckedRange{Keyspace: scan.name.keyspace, Check: found.Check})
	scan.add(limit, found.Rows)
	return nil
}

// addToSessions gives the receipts to all sessions, because a receipt does not name its keyspace. Routers ignore the
// positions of other keyspaces' groups.
func (tx *Tx) addToSessions(receipts []*Receipt) {
	for each := range tx.sessions {
		each.observe(receipts...)
	}
}
