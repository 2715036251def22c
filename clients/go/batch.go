package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

// batches divides items into requests. An oversized item gets a request of its own.
func batches[T any](items []T, sizeOf func(T) int) iter.Seq[[]T] {
	return func(yield func([]T) bool) {
		for rest := items; len(rest) > 0; {
			count := 1
			for bytes := sizeOf(rest[0]); count < min(len(rest), batchMaxKeys); count++ {
				if bytes += sizeOf(rest[count]); bytes > batchMaxBytes {
					break
				}
			}
			if !yield(rest[:count]) {
				return
			}
			rest = rest[count:]
		}
	}
}

// failedKeys is what a batch read does with the keys of a group that fails.
type failedKeys int

const (
	retryFailedKeys failedKeys = iota
	omitFailedKeys
)

// readBatch reads keys in as many requests as they need. The first moment keeps all later ones whole with it.
func (q requests) readBatch(
	ctx context.Context, keys []string, options *pb.ReadOptions, onFailure failedKeys,
	receive func(position int, item *pb.BatchGetResponse_Item),
) error {
	all := make([]int, len(keys))
	for position := range all {
		all[position] = position
	}
	parts := slices.Collect(batches(all, func(position int) int { return len(keys[position]) }))

	h := newHistory()
	var failures retries
	var moment []byte
	isWhole := true
	hasLostMoment := false
	pending := parts
	snapshot := readSnapshot{client: q.client}
	defer snapshot.end()
	startAgain := func() {
		snapshot.end()
		pending = parts
		moment = nil
		isWhole = true
	}

	for len(pending) > 0 {
		snapshot.keep()
		positions := pending[0]
		pending = pending[1:]
		request := &pb.BatchGetRequest{Keyspace: q.name, Options: options, HasMore: len(pending) > 0, Moment: moment}
		for _, position := range positions {
			request.Keys = append(request.Keys, []byte(keys[position]))
		}
		response, err := q.getBatch(ctx, h, request)
		// At a router of 0.2.0, a keyspace's first transaction ends a moment without a snapshot.
		if hasCode(err, "NOT_WHOLE") && len(moment) > 0 && !hasLostMoment {
			hasLostMoment = true
			startAgain()
			continue
		}
		if err != nil {
			return err
		}
		snapshot.observe(response.Snapshot)
		if len(moment) == 0 {
			moment = response.Moment
		}
		for _, receipt := range response.Receipts {
			isWhole = isWhole && receipt.Whole
		}

		// INVALID marks the values that did not fit into the response. Any other error takes precedence.
		var failed []int
		var failure *pb.Error
		for index, item := range response.Items {
			if item.GetError() == nil {
				receive(positions[index], item)
				continue
			}
			if item.GetError().Code != "INVALID" && onFailure == omitFailedKeys {
				continue
			}
			failed = append(failed, positions[index])
			if failure == nil || failure.Code == "INVALID" {
				failure = item.GetError()
			}
		}
		if failure == nil {
			continue
		}

		pending = append([][]int{failed}, pending...)
		if failure.Code == "INVALID" && len(failed) < len(positions) {
			continue
		}
		if err := failures.after(ctx, errorOf(failure)); err != nil {
			q.session.forgetIfLost(err)
			return err
		}
		// The moment can lack a group that has failed, so a whole batch starts again.
		if isWhole {
			startAgain()
		}
	}
	return nil
}

// getBatch reads keys in one request. Each item of the result has values or an error.
func (q requests) getBatch(ctx context.Context, h *history, request *pb.BatchGetRequest) (*pb.BatchGetResponse, error) {
	answer, err := q.call(ctx, h, &retries{}, &pb.PipelineOp{Op: &pb.PipelineOp_BatchGet{BatchGet: request}})
	if err != nil {
		return nil, err
	}
	response := answer.GetBatchGet()
	if len(response.GetItems()) != len(request.Keys) {
		return nil, malformedResponse()
	}

	q.observeRead(ctx, request.Options, response.Receipts...)
	for _, key := range request.Keys {
		q.contexts.take(key)
	}
	return response, nil
}

// writeMany applies puts, or else deletes, of different keys, in as many requests as they need.
func (q requests) writeMany(ctx context.Context, writes []*pb.Write) error {
	if err := checkOutsideTransaction(ctx); err != nil {
		return err
	}
	q.batchHistory = newHistory()
	var failures []error
	for batch := range batches(writes, func(write *pb.Write) int { return proto.Size(write) }) {
		ofBatch, err := q.writeBatch(ctx, batch)
		if err != nil {
			if len(batch) == len(writes) || (len(failures) == 0 && asError(err).NothingApplied()) {
				return err
			}
			ofBatch = slices.Repeat([]error{err}, len(batch))
		}
		if cmp.Or(ofBatch...) != nil {
			q.batchHistory.keepFailed()
		}
		failures = append(failures, ofBatch...)
	}
	return batchError(failures, func(index int) string { return string(writes[index].Key) })
}

// writeBatch applies writes that fit one request. It returns the failure of each write, or that of the request.
func (q requests) writeBatch(ctx context.Context, writes []*pb.Write) ([]error, error) {
	mode, err := q.mode(ctx)
	if err != nil {
		return nil, err
	}

	if mode == pb.Mode_MODE_LEADERLESS {
		return q.writeLeaderless(ctx, writes)
	}

	items, r, err := q.batch(ctx, writes)
	if err != nil {
		return nil, err
	}
	failures := make([]error, len(writes))
	var repeats []int
	for index, item := range items {
		if item.GetOutcome().GetStored() != nil {
			failures[index] = recreated()
		}
		if failed := item.GetOutcome().GetConditionFailed(); failed != nil {
			failures[index] = conditionFailed(q.name, string(writes[index].Key), failed.GetCurrentVersion())
		}
		if isRepeated(item, r) {
			repeats = append(repeats, index)
		} else if item.GetError() != nil {
			failures[index] = itemFailure(item, r)
		}
	}
	q.writeSingly(ctx, writes, repeats, failures)
	return failures, nil
}

// isRepeated reports whether a failed write is sent again. No attempt of its batch can have applied it then.
func isRepeated(item *pb.BatchWriteResponse_Item, r *retries) bool {
	if item.GetError() == nil || r.isInDoubt {
		return false
	}
	failure := errorOf(item.GetError())
	return errors.Is(failure, ErrUnavailable) || hasCode(failure, newIDCodes...)
}

func itemFailure(item *pb.BatchWriteResponse_Item, r *retries) error {
	if r.isInDoubt {
		return r.final(errorOf(item.GetError()))
	}
	return errorOf(item.GetError())
}

// writeSingly sends the writes at some positions in requests of their own, and records their failures.
func (q requests) writeSingly(ctx context.Context, writes []*pb.Write, positions []int, failures []error) {
	if cmp.Or(failures...) != nil {
		q.batchHistory.keepFailed()
	}
	var singles sync.WaitGroup
	for _, position := range positions {
		singles.Go(func() { _, failures[position] = q.write(ctx, writes[position]) })
	}
	singles.Wait()
}

// batchError has the kind of its first failure if nothing was applied. nameOf names a write in Error.Failures.
func batchError(failures []error, nameOf func(index int) string) error {
	first := cmp.Or(failures...)
	if first == nil {
		return nil
	}

	combined := *asError(first)
	combined.lookUp = nil
	combined.Failures = map[string]error{}
	for index, failure := range failures {
		if failure != nil {
			combined.Failures[nameOf(index)] = failure
		}
		if failure == nil || !asError(failure).NothingApplied() {
			combined.kind = ErrIncomplete
		}
	}
	const format = "%d of %d writes failed (see Error.Failures); one of them: %s"
	combined.message = fmt.Sprintf(format, len(combined.Failures), len(failures), combined.message)
	return &combined
}

// batch sends writes in one request. Each item of the result has an outcome or an error.
func (q requests) batch(ctx context.Context, writes []*pb.Write) ([]*pb.BatchWriteResponse_Item, *retries, error) {
	answer, r, err := q.send(ctx, func(idempotency *pb.IdempotencyKey, token *pb.SessionToken) *pb.PipelineOp {
		request := &pb.BatchWriteRequest{Keyspace: q.name, Writes: writes, Idempotency: idempotency, Session: token}
		return &pb.PipelineOp{Op: &pb.PipelineOp_BatchWrite{BatchWrite: request}}
	})
	items := answer.GetBatchWrite().GetItems()
	for index, write := range writes {
		switch {
		case index >= len(items):
			q.noteWrite(write, "", err)
		case items[index].GetError() != nil:
			q.noteWrite(write, "", itemFailure(items[index], r))
		default:
			q.noteWrite(write, appendedKey(write.Key, items[index].GetOutcome()), nil)
		}
	}
	if err != nil {
		return nil, nil, err
	}
	if len(items) != len(writes) {
		return nil, nil, malformedResponse()
	}
	q.observe(ctx, answer.GetBatchWrite().Receipts...)
	return items, r, nil
}
