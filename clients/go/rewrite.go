package fulcrum

import (
	"context"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// An update continues as a transaction after this many lost attempts of compare-and-set.
const compareAndSetAttempts = 2

// changeFunc returns the write that replaces the values of a key, or nil to write nothing.
type changeFunc func(context.Context, []*pb.Value) (*pb.Write, error)

// rewriteInTransaction continues a rewrite as a transaction with the age of the call.
//
// Unless isDone is set, nothing was applied and compare-and-set must continue: the keyspace has no transactions any
// more, or the attempts have used up the deadline or the maximum age of a transaction.
func (q requests) rewriteInTransaction(
	ctx context.Context, key string, change changeFunc, begunAt time.Time,
) (_ Written, isDone bool, _ error) {
	first, err := q.client.newTransactionID(ctx)
	if err != nil {
		return Written{}, true, err
	}
	first.BegunAtMs -= uint64(time.Since(begunAt).Milliseconds())

	h := newHistory()
	for count := 1; time.Since(h.begunAt) < attemptMaxAge; count++ {
		h.transactionAttempt = uint32(count)
		tx, err := q.client.begin(ctx, h, nil, isStarving(count-1, h.begunAt))
		if err != nil {
			return Written{}, true, err
		}
		tx.reader.firstAttempt = first

		written, changeErr, err := tx.rewrite(ctx, q, key, change)
		switch {
		case err == nil:
			return written, true, changeErr
		case hasCode(err, "NO_TRANSACTIONS"):
			return Written{}, false, nil
		case !canRestart(err):
			return Written{}, true, err
		case !backOff(ctx, count):
			return Written{}, false, nil
		}
	}
	return Written{}, false, nil
}

// rewrite runs one attempt. The error of change is separate, because it can be the abort of another transaction.
func (tx *Tx) rewrite(ctx context.Context, q requests, key string, change changeFunc) (_ Written, changeErr, _ error) {
	defer tx.reader.releaseLocks()
	values, err := tx.get(ctx, q, []string{key})
	if err != nil {
		return Written{}, nil, err
	}
	write, changeErr := change(ctx, values[0])
	if changeErr != nil || write == nil {
		return Written{}, changeErr, nil
	}

	commitCtx, cancel := beforeLookUp(ctx)
	defer cancel()
	request := &pb.CommitRequest{Writes: []*pb.CommitRequest_KeyWrite{{Keyspace: q.name, Write: write}}}
	if err := tx.commit(commitCtx, ctx, request); err != nil {
		return Written{}, nil, err
	}
	return Written{Version: tx.version, Existed: len(values[0]) > 0, Receipt: tx.receipt}, nil, nil
}
