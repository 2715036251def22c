package fulcrum

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"strconv"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

// suffixBytes is the size of the part that an append adds to its prefix.
const suffixBytes = 17

// Append stores a value under the prefix and one more integer part, which the group chooses. The result has that key.
// A reader that has seen an appended key never finds a new one before it. Its option is [TTL]. It fails with
// [ErrInvalid] if the prefix lacks a whole partition key, or the keyspace is leaderless.
func (k *Keyspace[V]) Append(ctx context.Context, prefix string, value V, options ...WriteOption) (Written, error) {
	write, err := k.appendOf(prefix, value, options)
	if err != nil {
		return Written{}, err
	}
	return k.apply(ctx, write)
}

func (k *Keyspace[V]) appendOf(prefix string, value V, options []WriteOption) (*pb.Write, error) {
	parsed, optionErr := parseOptions("Append", options, ttlOption)
	encoded, codecErr := k.codec.encode(prefix, value)
	return parsed.append(prefix, encoded), cmp.Or(optionErr, codecErr)
}

// appendedKey is empty unless the outcome is that of an append.
func appendedKey(prefix []byte, outcome *pb.WriteOutcome) string {
	if outcome.GetAppended() == nil {
		return ""
	}
	return string(prefix) + string(outcome.GetAppended().Suffix)
}

// AppendMany appends any number of values in order, and returns their keys. Its option is [TTL]. It is not atomic, and
// sends no further request after a failure. The key of a failed append is empty, and [Error.Failures] has its error.
func (k *Keyspace[V]) AppendMany(
	ctx context.Context, prefix string, values []V, options ...WriteOption,
) (keys []string, err error) {
	keys = make([]string, len(values))
	if err := checkOutsideTransaction(ctx); err != nil || len(values) == 0 {
		return keys, err
	}
	writes := make([]*pb.Write, len(values))
	for index, value := range values {
		if writes[index], err = k.appendOf(prefix, value, options); err != nil {
			return keys, err
		}
	}

	ctx, cancel := k.client.limit(ctx)
	defer cancel()
	q := k.requests
	q.batchHistory = newHistory()
	failures := make([]error, len(writes))
	q.appendInOrder(ctx, writes, keys, failures)
	return keys, batchError(failures, strconv.Itoa)
}

// appendInOrder records the key or the failure of each append. A batch that is too large, or that can be repeated,
// continues in halves. The retries of a single append then wait for the group, and no later append overtakes it.
func (q requests) appendInOrder(ctx context.Context, writes []*pb.Write, keys []string, failures []error) {
	if len(writes) == 1 {
		written, err := q.apply(ctx, writes[0])
		keys[0], failures[0] = written.Key, err
		return
	}

	if len(writes) <= batchMaxKeys && proto.Size(&pb.BatchWriteRequest{Writes: writes}) <= batchMaxBytes {
		items, r, err := q.batch(ctx, writes)
		if err != nil {
			copy(failures, slices.Repeat([]error{err}, len(writes)))
			return
		}
		if slices.ContainsFunc(items, func(item *pb.BatchWriteResponse_Item) bool { return !isRepeated(item, r) }) {
			for index, item := range items {
				keys[index] = appendedKey(writes[index].Key, item.GetOutcome())
				if item.GetError() != nil {
					failures[index] = itemFailure(item, r)
				}
			}
			return
		}
	}

	middle := len(writes) / 2
	q.appendInOrder(ctx, writes[:middle], keys[:middle], failures[:middle])
	if cmp.Or(failures...) == nil {
		q.appendInOrder(ctx, writes[middle:], keys[middle:], failures[middle:])
		return
	}
	unsent := newError(ErrUnavailable, "CANCELLED", "an earlier append failed; this one was not sent; append it again")
	copy(failures[middle:], slices.Repeat([]error{unsent}, len(writes)))
}

// Follow yields the stored entries of a feed after a key, or all for "", and then each new one. It omits deletes, and
// changes of earlier entries. It ends only with an error: one of [Watch.Events] except COMPACTED, or [ErrInvalid] at a
// key that is longer than those of the prefix's appends.
func (k *Keyspace[V]) Follow(ctx context.Context, prefix, after string) iter.Seq2[Entry[V], error] {
	return func(yield func(Entry[V], error) bool) {
		last := after
		// followOnce returns the error that has ended its watch, or nil if the caller has left the loop.
		followOnce := func() error {
			watch, err := k.Watch(ctx, WatchOptions{Prefix: prefix, IncludeCurrent: true, currentAfter: last})
			if err != nil {
				return err
			}
			defer watch.Close()
			for event, err := range watch.Events() {
				if event.Kind == "" {
					return err
				}
				if len(event.Key) > len(prefix)+suffixBytes {
					return invalid("the prefix has keys of other feeds, which have no common order; follow the prefix of the appends")
				}
				if (event.Kind != EventCurrent && event.Kind != EventPut) || event.Key <= last {
					continue
				}
				if last = event.Key; !yield(event.Entry, err) {
					break
				}
			}
			return nil
		}

		err := (&Range{Prefix: prefix, After: after}).resolve()
		for starts := err == nil; starts; starts = hasCode(err, "COMPACTED") {
			err = followOnce()
		}
		if err != nil {
			yield(Entry[V]{}, err)
		}
	}
}
