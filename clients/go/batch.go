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

// getMany reads keys in as many requests as they need.
func (q requests) getMany(ctx context.Context, keys []string, options *pb.ReadOptions) ([][]*pb.Value, error) {
	q.batchHistory = newHistory()
	values := make([][]*pb.Value, 0, len(keys))
	for batch := range batches(keys, func(key string) int { return len(key) }) {
		found, err := q.getBatch(ctx, batch, options)
		if err != nil {
			return nil, err
		}
		values = append(values, found...)
	}
	return values, nil
}

// getBatch reads keys in one request. Keys that fail in it, for example because the response is full, are read singly.
func (q requests) getBatch(ctx context.Context, keys []string, options *pb.ReadOptions) ([][]*pb.Value, error) {
	request := &pb.BatchGetRequest{Keyspace: q.name, Options: options}
	for _, key := range keys {
		request.Keys = append(request.Keys, []byte(key))
	}
	answer, err := q.call(ctx, q.batchHistory, &retries{}, &pb.PipelineOp{Op: &pb.PipelineOp_BatchGet{BatchGet: request}})
	if err != nil {
		return nil, err
	}
	if len(answer.GetBatchGet().GetItems()) != len(keys) {
		return nil, malformedResponse()
	}
	q.observeRead(ctx, options, answer.GetBatchGet().Receipts...)

	values, failures := make([][]*pb.Value, len(keys)), make([]error, len(keys))
	var singles sync.WaitGroup
	for index, item := range answer.GetBatchGet().Items {
		q.contexts.take(request.Keys[index])
		values[index] = valuesOf(item.GetValue(), item.GetSiblings().GetValues())
		if item.GetError() != nil {
			singles.Go(func() {
				found, err := q.get(ctx, request.Keys[index], options)
				values[index], failures[index] = valuesOf(found.GetValue(), found.GetSiblings()), err
			})
		}
	}
	singles.Wait()
	return values, cmp.Or(failures...)
}

// writeMany applies unconditional puts or deletes of different keys, in as many requests as they need.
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
	return batchError(writes, failures)
}

// writeBatch applies writes that fit one request. It returns the failure of each write, or that of the request.
func (q requests) writeBatch(ctx context.Context, writes []*pb.Write) ([]error, error) {
	mode, err := q.mode(ctx)
	if err != nil {
		return nil, err
	}

	failures := make([]error, len(writes))
	var singles sync.WaitGroup
	writeSingly := func(index int) {
		singles.Go(func() { _, failures[index] = q.write(ctx, writes[index]) })
	}
	if mode == pb.Mode_MODE_LEADERLESS {
		for index := range writes {
			writeSingly(index)
		}
		singles.Wait()
		return failures, nil
	}

	items, r, err := q.batch(ctx, writes)
	if err != nil {
		return nil, err
	}
	var repeats []int
	for index, item := range items {
		if item.GetOutcome().GetStored() != nil {
			failures[index] = recreated()
		}
		if item.GetError() == nil {
			continue
		}

		// A write is sent again only if no attempt of the batch can have applied it.
		switch failure := errorOf(item.GetError()); {
		case r.isInDoubt:
			failures[index] = r.final(failure)
		case errors.Is(failure, ErrUnavailable) || hasCode(failure, newIDCodes...):
			repeats = append(repeats, index)
		default:
			failures[index] = failure
		}
	}

	if cmp.Or(failures...) != nil {
		q.batchHistory.keepFailed()
	}
	for _, index := range repeats {
		writeSingly(index)
	}
	singles.Wait()
	return failures, nil
}

// batchError has the kind of its first failure if nothing was applied.
func batchError(writes []*pb.Write, failures []error) error {
	first := cmp.Or(failures...)
	if first == nil {
		return nil
	}

	combined := *asError(first)
	combined.Failures = map[string]error{}
	for index, failure := range failures {
		if failure != nil {
			combined.Failures[string(writes[index].Key)] = failure
		}
		if failure == nil || !asError(failure).NothingApplied() {
			combined.kind = ErrIncomplete
		}
	}
	const format = "%d of %d writes failed (see Error.Failures); one of them: %s"
	combined.message = fmt.Sprintf(format, len(combined.Failures), len(writes), combined.message)
	return &combined
}

// batch sends writes in one request. Each item of the result has an outcome or an error.
func (q requests) batch(ctx context.Context, writes []*pb.Write) ([]*pb.BatchWriteResponse_Item, *retries, error) {
	answer, r, err := q.send(ctx, func(idempotency *pb.IdempotencyKey, token *pb.SessionToken) *pb.PipelineOp {
		request := &pb.BatchWriteRequest{Keyspace: q.name, Writes: writes, Idempotency: idempotency, Session: token}
		return &pb.PipelineOp{Op: &pb.PipelineOp_BatchWrite{BatchWrite: request}}
	})
	if err != nil {
		return nil, nil, err
	}
	if len(answer.GetBatchWrite().GetItems()) != len(writes) {
		return nil, nil, malformedResponse()
	}
	q.observe(ctx, answer.GetBatchWrite().Receipts...)
	return answer.GetBatchWrite().Items, r, nil
}
