package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

const (
	batchMaxKeys = 1024
	// batchMaxBytes lets a request pass nginx, which accepts 1 MiB.
	batchMaxBytes = 900 << 10
	// clockToleranceMs is how far the client's estimate of the cluster's time may be ahead.
	clockToleranceMs = 1000
)

// DeleteKey is returned by the function of [Keyspace.Update] to delete the key. No call returns it as an error.
var DeleteKey = errors.New("delete the key")

// Keyspace is a handle of a keyspace whose values have the type V. It is safe for concurrent use.
type Keyspace[V any] struct {
	requests
	codec Codec[V]
}

// Written is the result of a put, delete or append.
type Written struct {
	// Key is the key that an append has created. It is empty after other writes.
	Key string
	// Version is 0 in leaderless keyspaces.
	Version uint64
	// Existed is set if the key had a value before. It is never set in leaderless keyspaces.
	Existed bool
	// Context is the causal context of a leaderless write, for [Replacing].
	Context []byte
	// Siblings is the number of values that a leaderless key now has on the replica that accepted the write.
	Siblings int
	Receipt  *Receipt
}

// Siblings has all values of a key, oldest first. Only a leaderless key can have more than one.
type Siblings[V any] struct {
	Entries []Entry[V]
	// Context is the causal context for [Replacing].
	Context []byte
}

// Name returns the name of the keyspace.
func (k *Keyspace[V]) Name() string { return k.name }

// SessionToken returns the state of the handle's session as text for a cookie. All packages share its format.
func (k *Keyspace[V]) SessionToken() string { return k.session.text() }

// WithSession returns a handle that continues the session of a token, or starts one for "". Its reads default to the
// level [Session]. The token does not affect other handles. It fails with [ErrInvalid] if the text is no token.
func (k *Keyspace[V]) WithSession(token string) (*Keyspace[V], error) {
	own, err := parseSession(token)
	if err != nil {
		return nil, err
	}
	return &Keyspace[V]{requests: requests{keyspace: k.keyspace, session: own}, codec: k.codec}, nil
}

// Get returns the value of a key. It fails with [ErrNotFound] if the key has none, and with [ErrConflict] if it has
// siblings. The entry has a receipt in both cases.
func (k *Keyspace[V]) Get(ctx context.Context, key string, options ...ReadOption) (Entry[V], error) {
	var answer keyAnswer
	if err := k.read(ctx, key, options, &answer); err != nil {
		return Entry[V]{}, err
	}
	found := answer.GetGet()
	entry, err := k.codec.decodeOnly(key, valuesOf(found.Value, found.Siblings))
	entry.Receipt = found.Receipt
	return entry, err
}

// Siblings returns all values of a key. A key without a value is no error.
func (k *Keyspace[V]) Siblings(ctx context.Context, key string, options ...ReadOption) (Siblings[V], error) {
	var answer keyAnswer
	if err := k.read(ctx, key, options, &answer); err != nil {
		return Siblings[V]{}, err
	}

	found := answer.GetGet()
	siblings := Siblings[V]{Context: found.Context}
	for _, value := range valuesOf(found.Value, found.Siblings) {
		entry, err := k.codec.decode(key, value)
		if err != nil {
			return Siblings[V]{}, err
		}
		entry.Receipt = found.Receipt
		siblings.Entries = append(siblings.Entries, entry)
	}
	return siblings, nil
}

func (k *Keyspace[V]) read(ctx context.Context, key string, given []ReadOption, answer *keyAnswer) error {
	options, err := k.readOptions(given)
	if err != nil {
		return err
	}
	noteKeys(ctx, nil, k.name, key)
	ctx, cancel := k.client.limit(ctx)
	defer cancel()
	return k.getInto(ctx, []byte(key), options, answer)
}

// Put sets the value of a key. Its options are [TTL] or [KeepExpiry], a condition, and [Blind] or [Replacing]. By
// default, the value never expires, even if the key had an expiry. It fails with [ErrConditionFailed] if the condition
// does not hold.
func (k *Keyspace[V]) Put(ctx context.Context, key string, value V, options ...WriteOption) (Written, error) {
	parsed, err := parseOptions("Put", options, ttlOption, keepOption, conditionOption, contextOption)
	if err != nil {
		return Written{}, err
	}
	encoded, err := k.codec.encode(key, value)
	if err != nil {
		return Written{}, err
	}
	return k.apply(ctx, parsed.put(key, encoded))
}

// Delete deletes a key. A key without a value is no error. Its options are a condition and [Replacing]. It fails with
// [ErrConditionFailed] if the condition does not hold.
func (k *Keyspace[V]) Delete(ctx context.Context, key string, options ...WriteOption) (Written, error) {
	parsed, err := parseOptions("Delete", options, conditionOption, contextOption)
	if err != nil {
		return Written{}, err
	}
	return k.apply(ctx, parsed.delete(key))
}

func (q requests) apply(ctx context.Context, write *pb.Write) (Written, error) {
	ctx, cancel := q.client.limit(ctx)
	defer cancel()
	written, err := q.write(ctx, write)
	outcome := written.GetOutcome()
	applied, stored := outcome.GetApplied(), outcome.GetStored()
	return Written{
		Key: appendedKey(write.Key, outcome), Existed: applied.GetExisted(),
		Version: cmp.Or(applied.GetVersion(), outcome.GetAppended().GetVersion()),
		Context: stored.GetContext(), Siblings: int(stored.GetSiblings()), Receipt: written.GetReceipt(),
	}, err
}

// Increment adds to a counter, and returns its new value. A counter is an int64 in decimal, and starts at 0. The options
// are [AtLeast], [AtMost], and a [TTL] for the case that the increment creates the key. It fails with
// [ErrConditionFailed] beyond a bound, and with [ErrInvalid] if the value is no counter or would overflow.
func (k *Keyspace[V]) Increment(ctx context.Context, key string, by int64, options ...WriteOption) (int64, error) {
	value, _, err := k.IncrementWithExpiry(ctx, key, by, options...)
	return value, err
}

// IncrementWithExpiry is like [Keyspace.Increment], but also returns the counter's expiry, or the zero time for none.
// After [ErrConditionFailed], [Error.ExpiresAt] has the expiry.
func (k *Keyspace[V]) IncrementWithExpiry(
	ctx context.Context, key string, by int64, options ...WriteOption,
) (value int64, expiresAt time.Time, _ error) {
	parsed, err := parseOptions("Increment", options, ttlOption, atLeastOption, atMostOption)
	if err != nil {
		return 0, time.Time{}, err
	}
	ctx, cancel := k.client.limit(ctx)
	defer cancel()
	written, err := k.write(ctx, parsed.increment(key, by))
	counter := written.GetOutcome().GetIncremented()
	return counter.GetValue(), timeOf(counter.GetExpiresAtMs()), err
}

// Update replaces the values of a key with the result of merge. The slice is empty if the key has no value, and has
// several only in a leaderless keyspace. No concurrent update is lost: a leaderless keyspace keeps it as a sibling, and
// in other keyspaces merge runs again. The key keeps its expiry, unless the option [TTL] sets a new one.
//
// After two conflicts, Update continues as a transaction if the mode has them, so other writers cannot starve it.
//
// If merge returns [DeleteKey], Update deletes the key. It returns any other error of merge, and writes nothing.
func (k *Keyspace[V]) Update(
	ctx context.Context, key string, merge func(values []V) (V, error), options ...WriteOption,
) (Written, error) {
	parsed, err := parseOptions("Update", options, ttlOption)
	if err != nil {
		return Written{}, err
	}
	parsed.keepExpiry = parsed.ttlMs == 0

	return k.rewrite(ctx, key, func(_ context.Context, stored []*pb.Value) (*pb.Write, error) {
		values := make([]V, len(stored))
		for index, each := range stored {
			entry, err := k.codec.decode(key, each)
			if err != nil {
				return nil, err
			}
			values[index] = entry.Value
		}

		merged, err := merge(values)
		if errors.Is(err, DeleteKey) {
			return parsed.delete(key), nil
		}
		if err != nil {
			return nil, err
		}

		encoded, err := k.codec.encode(key, merged)
		return parsed.put(key, encoded), err
	})
}

// latestExpiry is 0 if a value never expires.
func latestExpiry(values []*pb.Value) (latest uint64) {
	for _, value := range values {
		if value.ExpiresAtMs == 0 {
			return 0
		}
		latest = max(latest, value.ExpiresAtMs)
	}
	return latest
}

// Touch makes a value live for at least ttl more, and reports whether the key has a value. It never shortens the expiry,
// and leaves a value without expiry alone. An extension is a write with a new version. It fails with [ErrConflict] if
// the key has siblings.
func (k *Keyspace[V]) Touch(ctx context.Context, key string, ttl time.Duration) (exists bool, err error) {
	parsed, err := parseOptions("Touch", []WriteOption{TTL(ttl)}, ttlOption)
	if err != nil {
		return false, err
	}

	_, err = k.rewrite(ctx, key, func(ctx context.Context, stored []*pb.Value) (*pb.Write, error) {
		exists = len(stored) > 0
		if len(stored) > 1 {
			return nil, conflict(key, stored)
		}
		expiry := latestExpiry(stored)
		if expiry == 0 {
			return nil, nil
		}

		id, err := k.client.clientID(ctx)
		if err != nil {
			return nil, err
		}
		wanted := id.nowMs() + parsed.ttlMs
		if expiry >= wanted {
			return nil, nil
		}

		// Close to the old expiry, the group's own clock could shorten it.
		write := parsed.put(key, stored[0].Value)
		if wanted-expiry < clockToleranceMs {
			write.GetPut().TtlMs, write.GetPut().ExpiresAtMs = 0, wanted
		}
		return write, nil
	})
	return exists && err == nil, err
}

// rewrite reads a key, and applies the write of change to exactly the values that it has read. A nil write ends it.
func (q requests) rewrite(ctx context.Context, key string, change changeFunc) (Written, error) {
	if err := checkOutsideTransaction(ctx); err != nil {
		return Written{}, err
	}
	ctx, cancel := q.client.limit(ctx)
	defer cancel()

	begunAt := time.Now()
	for failures := 1; ; failures++ {
		found, err := q.getLatest(ctx, key)
		if err != nil {
			return Written{}, err
		}
		write, err := change(ctx, valuesOf(found.Value, found.Siblings))
		if err != nil || write == nil {
			return Written{}, err
		}

		switch {
		case found.Receipt.GetMode() == pb.Mode_MODE_LEADERLESS:
			write.Context = append([]byte{}, found.Context...)
			if put := write.GetPut(); put.GetKeepExpiry() {
				put.KeepExpiry, put.ExpiresAtMs = false, latestExpiry(valuesOf(found.Value, found.Siblings))
			}
		case found.Value == nil:
			write.Condition = isAbsent
		default:
			write.Condition = versionIs(found.Value.Version)
		}
		if written, err := q.apply(ctx, write); !errors.Is(err, ErrConditionFailed) {
			return written, err
		}

		if !isWeak(found.Receipt.GetMode()) && failures >= compareAndSetAttempts {
			if written, isDone, err := q.rewriteInTransaction(ctx, key, change, begunAt); isDone {
				return written, err
			}
		}
		backOff(ctx, failures)
	}
}

// GetMany reads any number of keys. The entries are in the order of the keys. A key without a value has a nil entry.
// It fails with [ErrConflict] if a key has siblings. At [Linearizable], it shows no part of a transaction, or fails
// with [ErrInvalid] and the code NOT_WHOLE.
func (k *Keyspace[V]) GetMany(ctx context.Context, keys []string, options ...ReadOption) ([]*Entry[V], error) {
	parsed, err := k.readOptions(options)
	if err != nil || len(keys) == 0 {
		return nil, err
	}
	noteKeys(ctx, nil, k.name, keys...)
	ctx, cancel := k.client.limit(ctx)
	defer cancel()

	values := make([][]*pb.Value, len(keys))
	err = k.readBatch(ctx, keys, parsed, retryFailedKeys, func(position int, item *pb.BatchGetResponse_Item) {
		values[position] = valuesOf(item.GetValue(), item.GetSiblings().GetValues())
	})
	if err != nil {
		return nil, err
	}
	return k.codec.decodeMany(keys, values)
}

// PutMany sets any number of keys, in as many requests as they need. Its options are [Conditions], and [TTL] or
// [KeepExpiry]. By default, the values never expire. It is not atomic: [Error.Failures] names the failed writes.
func (k *Keyspace[V]) PutMany(ctx context.Context, values map[string]V, options ...WriteOption) error {
	parsed, err := parseOptions("PutMany", options, ttlOption, keepOption, perKeyOption)
	if err != nil {
		return err
	}
	for key := range parsed.perKey {
		if _, isWritten := values[key]; !isWritten {
			return invalid("the batch does not write %q, which has a condition; give conditions only for its keys", key)
		}
	}

	writes := make([]*pb.Write, 0, len(values))
	for key, value := range values {
		encoded, err := k.codec.encode(key, value)
		if err != nil {
			return err
		}
		parsed.condition = parsed.perKey[key]
		writes = append(writes, parsed.put(key, encoded))
	}

	ctx, cancel := k.client.limit(ctx)
	defer cancel()
	return k.writeMany(ctx, writes)
}

// DeleteMany deletes any number of keys. It fails like [Keyspace.PutMany].
func (k *Keyspace[V]) DeleteMany(ctx context.Context, keys []string) error {
	var writes []*pb.Write
	for _, key := range slices.Compact(slices.Sorted(slices.Values(keys))) {
		writes = append(writes, writeOptions{}.delete(key))
	}

	ctx, cancel := k.client.limit(ctx)
	defer cancel()
	return k.writeMany(ctx, writes)
}
