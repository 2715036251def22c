package fulcrum

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// writeLeaderless is writeBatch for a leaderless keyspace. A write that the batch cannot carry is sent alone, so that
// it fails alone.
func (q requests) writeLeaderless(ctx context.Context, writes []*pb.Write) ([]error, error) {
	contexts := q.contextsOf(ctx, writes)
	var batch []*pb.Write
	var batched, singles []int
	for position, write := range writes {
		if causal, ok := contexts[position]; ok {
			sent := &pb.Write{Key: write.Key, Condition: write.Condition, Mutation: write.Mutation, Context: causal}
			batch = append(batch, sent)
			batched = append(batched, position)
		} else {
			singles = append(singles, position)
		}
	}

	var items []*pb.BatchWriteResponse_Item
	var r *retries
	var err error
	if len(batch) > 0 {
		items, r, err = q.batch(ctx, batch)
	}
	if err != nil && !errors.Is(err, ErrInvalid) {
		return nil, err
	}

	failures := make([]error, len(writes))
	for index, position := range batched {
		switch {
		case err != nil || isRepeated(items[index], r) || maySucceedAlone(items[index], r):
			// A single put tries this context, and reads the key if it is outdated.
			q.contexts.remember(writes[position].Key, contexts[position])
			singles = append(singles, position)
		case items[index].GetError() != nil:
			failures[position] = itemFailure(items[index], r)
		default:
			q.rememberStored(writes[position], items[index].GetOutcome().GetStored())
		}
	}
	q.writeSingly(ctx, writes, singles, failures)
	return failures, nil
}

// maySucceedAlone tests for an outdated context, and for a rejection that another write of the group can have caused.
func maySucceedAlone(item *pb.BatchWriteResponse_Item, r *retries) bool {
	if item.GetError() == nil || r.isInDoubt {
		return false
	}
	failure := errorOf(item.GetError())
	return hasCode(failure, "INVALID") || hasCode(failure, outdatedContextCodes...)
}

// contextsOf takes the known causal contexts of writes, and reads the others. The result has them by position, and
// lacks those whose read has failed.
func (q requests) contextsOf(ctx context.Context, writes []*pb.Write) map[int][]byte {
	contexts := make(map[int][]byte, len(writes))
	var keys []string
	var unknown []int
	for position, write := range writes {
		if known, isKnown := q.takeKnownContext(write); isKnown {
			contexts[position] = known
		} else {
			keys = append(keys, string(write.Key))
			unknown = append(unknown, position)
		}
	}
	if len(unknown) == 0 {
		return contexts
	}

	// A silent group must leave time for the writes of the others.
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(ctx, time.Until(deadline)/2)
	defer cancel()
	// After an error, the single writes report its cause.
	_ = q.readBatch(ctx, keys, q.readBefore(writes[0]), omitFailedKeys, func(index int, item *pb.BatchGetResponse_Item) {
		// A slice could keep all values of the response in memory.
		contexts[unknown[index]] = slices.Clone(item.Context)
	})
	return contexts
}
