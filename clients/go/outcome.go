package fulcrum

import (
	"context"
	"runtime"
	"slices"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// keyOf returns the key of a put, delete or increment, or the prefix of an append. It is nil for other operations.
func keyOf(op *pb.PipelineOp) []byte {
	return slices.Concat(
		op.GetPut().GetKey(), op.GetDelete().GetKey(), op.GetIncrement().GetKey(), op.GetAppend().GetPrefix(),
	)
}

// withLookUp returns a copy of an error that can look up its write. The next write would let the group forget the
// outcome, so the write holds back the low-water mark while that error exists.
func (q requests) withLookUp(failure Error, key []byte, id *clientID, idempotency *pb.IdempotencyKey) error {
	request := &pb.GetOutcomeRequest{Keyspace: q.name, Key: key, Idempotency: idempotency}
	runtime.AddCleanup(request, id.endWrite, idempotency)
	failure.lookUp = func(ctx context.Context) (bool, error) { return q.lookUp(ctx, request) }
	return &failure
}

// lookUp asks the group whether a write was applied. A write that the group has not seen can still arrive.
func (q requests) lookUp(ctx context.Context, request *pb.GetOutcomeRequest) (bool, error) {
	ctx, cancel := q.client.limit(ctx)
	defer cancel()
	found := &pb.GetOutcomeResponse{}
	err := q.client.call(ctx, &retries{}, func(current *router) error {
		return current.unary(ctx, "Kv/GetOutcome", request, found)
	})
	switch {
	case hasCode(err, "NOT_IN_MODE"):
		return false, err
	case err != nil:
		return false, unknownOutcome("the outcome is still unknown (%s); look it up again", summary(asError(err)))
	case found.State != pb.GetOutcomeResponse_STATE_KNOWN:
		return false, unknownOutcome("the outcome is unknown (%v); look it up again, or read the key", found.State)
	}

	for _, outcome := range found.Outcomes {
		q.noteWrite(&pb.Write{Key: request.Key}, appendedKey(request.Key, outcome), nil)
	}
	q.session.markUnknown(found.Receipt.GetGroup())
	return slices.ContainsFunc(found.Outcomes, func(outcome *pb.WriteOutcome) bool {
		return outcome.GetApplied() != nil || outcome.GetIncremented() != nil || outcome.GetAppended() != nil
	}), nil
}
