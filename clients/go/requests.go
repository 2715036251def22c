package fulcrum

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// These errors mean that a causal context is outdated, or that the keyspace was created again in another mode.
var outdatedContextCodes = []string{"TOO_MANY_SIBLINGS", "NOT_IN_MODE"}

// keyspace is what all handles of one keyspace share.
type keyspace struct {
	client         *Client
	name           string
	defaultSession *session
	description    *cached[*pb.Keyspace]
	contexts       causalContexts
	// mirrors is the set of each *mirrorCopy that follows the keyspace.
	mirrors sync.Map
	// lastMode is the mode in the last receipt, or 0.
	lastMode atomic.Int32
	// hasOtherDefault is set once a receipt has shown that Session is not the default level.
	hasOtherDefault atomic.Bool
}

func newKeyspace(client *Client, name string) *keyspace {
	return &keyspace{client: client, name: name, defaultSession: newSession(nil), description: newCached[*pb.Keyspace]()}
}

// describe always asks, because a keyspace can be dropped and created again with other options.
func (k *keyspace) describe(ctx context.Context) (*pb.Keyspace, error) {
	return k.description.get(ctx, k.client, time.Now(), func(current *router) (*pb.Keyspace, error) {
		found := &pb.Keyspace{}
		return found, current.unary(ctx, "Admin/GetKeyspace", &pb.GetKeyspaceRequest{Name: k.name}, found)
	})
}

func (k *keyspace) setMode(mode pb.Mode) {
	if k.lastMode.Load() != int32(mode) {
		k.lastMode.Store(int32(mode))
	}
}

// mode returns the mode in the last receipt. Before the first one, it asks for the mode.
func (k *keyspace) mode(ctx context.Context) (pb.Mode, error) {
	if known := k.lastMode.Load(); known != 0 {
		return pb.Mode(known), nil
	}
	found, err := k.describe(ctx)
	if err != nil {
		return 0, err
	}
	k.setMode(found.GetOptions().GetMode())
	return found.GetOptions().GetMode(), nil
}

// isWeak reports whether a replica can lack acknowledged writes.
func isWeak(mode pb.Mode) bool {
	return mode == pb.Mode_MODE_ASYNC || mode == pb.Mode_MODE_LEADERLESS
}

// requests reads and writes keys in the form of the wire. It adds session tokens, idempotency keys and causal contexts.
// The contexts of its methods must have deadlines.
type requests struct {
	*keyspace
	session *session
	// batchHistory is set in the copy that makes the requests of one batch.
	batchHistory *history
}

// history returns the history of the batch, or begins a new call in spare. The caller provides that to save an
// allocation.
func (q requests) history(spare *history) *history {
	if q.batchHistory != nil {
		return q.batchHistory
	}
	spare.begunAt = time.Now()
	return spare
}

// readOptions adds the session token only if the level needs it.
func (q requests) readOptions(given []ReadOption) (*pb.ReadOptions, error) {
	if q.session.snapshot != nil {
		return q.session.snapshot.readOptions()
	}
	if len(given) == 0 && q.session.level == nil && q.hasOtherDefault.Load() {
		return nil, nil
	}

	options := &pb.ReadOptions{}
	for _, option := range given {
		if option == nil {
			return nil, invalid("an option of the read is nil; omit it")
		}
		if err := option.applyTo(options); err != nil {
			return nil, err
		}
	}
	if options.Consistency == nil {
		options.Consistency = q.session.level
	}

	mayDefaultToSession := options.Consistency == nil && !q.hasOtherDefault.Load()
	if mayDefaultToSession || options.Consistency == Session.wire || slices.Contains(options.Acceptable, Session.wire) {
		options.Session = q.session.token()
	}
	return options, nil
}

func (q requests) observe(ctx context.Context, receipts ...*Receipt) {
	q.session.observe(receipts...)
	reportReceipts(ctx, receipts)
	if len(receipts) > 0 {
		q.setMode(receipts[0].GetMode())
	}
}

func (q requests) observeRead(ctx context.Context, options *pb.ReadOptions, receipts ...*Receipt) {
	q.observe(ctx, receipts...)
	if options.GetConsistency() != nil || len(receipts) == 0 {
		return
	}
	if isOther := receipts[0].GetAsked().GetSession() == nil; isOther != q.hasOtherDefault.Load() {
		q.hasOtherDefault.Store(isOther)
	}
}

// call sends an operation of the pipeline. The response to a batch reports its failures per item.
func (q requests) call(
	ctx context.Context, h *history, r *retries, operation *pb.PipelineOp,
) (*pb.PipelineAnswer, error) {
	request, err := encode(operation)
	if err != nil {
		return nil, err
	}
	var answer keyAnswer
	err = q.callEncoded(ctx, h, r, request, &answer)
	return answer.PipelineAnswer, err
}

func (q requests) callEncoded(ctx context.Context, h *history, r *retries, request []byte, answer *keyAnswer) error {
	if trace := traceOf(q.client.traceParent(ctx)); trace != nil {
		request = appendField(request, traceField, trace)
	}

	err := q.client.call(ctx, r, func(current *router) (err error) {
		taken, encoded := h.beginRequest()
		*answer, err = current.keys.send(ctx, withHistory(request, keyHistoryField, encoded))
		state := stateAfter(err)
		for _, item := range answer.GetBatchGet().GetItems() {
			q.client.routers.observe(ctx, current, item.GetError().GetCode())
			state = max(state, stateAfterError(item.GetError()))
		}
		for _, item := range answer.GetBatchWrite().GetItems() {
			q.client.routers.observe(ctx, current, item.GetError().GetCode())
			state = max(state, stateAfterError(item.GetError()))
		}
		h.endRequest(taken, state)
		return err
	})
	q.session.forgetIfLost(err)
	return err
}

func (q requests) get(ctx context.Context, key []byte, options *pb.ReadOptions) (*pb.GetResponse, error) {
	var answer keyAnswer
	if err := q.getInto(ctx, key, options, &answer); err != nil {
		return nil, err
	}
	return answer.GetGet(), nil
}

func (q requests) getInto(ctx context.Context, key []byte, options *pb.ReadOptions, answer *keyAnswer) error {
	request, err := encodeGet(q.name, key, options)
	if err != nil {
		return err
	}
	if err := q.callEncoded(ctx, q.history(&history{}), &retries{}, request, answer); err != nil {
		return err
	}
	found := answer.GetGet()
	if found == nil {
		return malformedResponse()
	}
	q.observeRead(ctx, options, found.Receipt)

	// A weaker read can be older than this client's last write. A write with its context would add a sibling.
	if found.Receipt.GetMode() == pb.Mode_MODE_LEADERLESS {
		q.contexts.take(key)
		if found.Receipt.GetAchieved().GetSession() != nil {
			q.contexts.remember(key, found.Context)
		}
	}
	return nil
}

// getLatest reads a key at the strongest level of the keyspace.
func (q requests) getLatest(ctx context.Context, key string) (*pb.GetResponse, error) {
	mode, err := q.mode(ctx)
	if err != nil {
		return nil, err
	}

	// Without a token, the primary serves the level Session.
	options := &pb.ReadOptions{Consistency: Linearizable.wire}
	if isWeak(mode) {
		options.Consistency = Session.wire
	}
	if mode == pb.Mode_MODE_LEADERLESS {
		options.Session = q.session.token()
	}

	found, err := q.get(ctx, []byte(key), options)
	if hasCode(err, "ILLEGAL_LEVEL") && !isWeak(mode) {
		// The mode has changed since the last receipt.
		return q.get(ctx, []byte(key), &pb.ReadOptions{Consistency: Session.wire})
	}
	return found, err
}

// write applies one write. A leaderless put or delete without a context gets the known one, or reads it first.
func (q requests) write(ctx context.Context, write *pb.Write) (*pb.WriteResponse, error) {
	if err := checkOutsideTransaction(ctx); err != nil {
		return nil, err
	}
	if write.Condition != nil || write.GetIncrement() != nil || write.GetAppend() != nil {
		return q.writeOne(ctx, write, nil)
	}
	known, isKnown := q.takeKnownContext(write)
	if write.Context != nil {
		return q.writeOne(ctx, write, write.Context)
	}

	mode, err := q.mode(ctx)
	if err != nil {
		return nil, err
	}
	if mode != pb.Mode_MODE_LEADERLESS {
		written, err := q.writeOne(ctx, write, nil)
		if written.GetOutcome().GetStored() != nil {
			return nil, recreated()
		}
		return written, err
	}

	if isKnown {
		if written, err := q.writeOne(ctx, write, known); !hasCode(err, outdatedContextCodes...) {
			return written, err
		}
	}

	ownCall := requests{keyspace: q.keyspace, session: q.session}
	found, err := ownCall.get(ctx, write.Key, q.readBefore(write))
	if err != nil {
		return nil, err
	}
	q.contexts.take(write.Key)
	return q.writeOne(ctx, write, found.Context)
}

// takeKnownContext removes the known context, which a write makes obsolete even if its response is lost. A delete never
// uses it, because a newer value would stay without a sign.
func (q requests) takeKnownContext(write *pb.Write) (known []byte, isKnown bool) {
	known, isKnown = q.contexts.take(write.Key)
	return known, isKnown && write.GetPut() != nil
}

// readBefore returns the options of the read before a leaderless write. A put accepts Eventual, because a write may
// need fewer replicas than a read. A delete needs read_quorum replicas, or it could miss a value and leave it.
func (q requests) readBefore(write *pb.Write) *pb.ReadOptions {
	options := &pb.ReadOptions{Consistency: Session.wire, Session: q.session.token()}
	if write.GetPut() != nil {
		options.Acceptable = []*pb.Consistency{Eventual.wire}
	}
	return options
}

func (q requests) writeOne(ctx context.Context, write *pb.Write, causal []byte) (*pb.WriteResponse, error) {
	answer, _, err := q.send(ctx, func(idempotency *pb.IdempotencyKey, token *pb.SessionToken) *pb.PipelineOp {
		if add := write.GetIncrement(); add != nil {
			return &pb.PipelineOp{Op: &pb.PipelineOp_Increment{Increment: &pb.IncrementRequest{
				Keyspace: q.name, Key: write.Key, Idempotency: idempotency, Session: token,
				By: add.By, TtlMs: add.TtlMs, AtLeast: add.AtLeast, AtMost: add.AtMost,
			}}}
		}
		if row := write.GetAppend(); row != nil {
			return &pb.PipelineOp{Op: &pb.PipelineOp_Append{Append: &pb.AppendRequest{
				Keyspace: q.name, Prefix: write.Key, Idempotency: idempotency, Session: token,
				Value: row.Value, TtlMs: row.TtlMs,
			}}}
		}
		if put := write.GetPut(); put != nil {
			return &pb.PipelineOp{Op: &pb.PipelineOp_Put{Put: &pb.PutRequest{
				Keyspace: q.name, Key: write.Key, Idempotency: idempotency, Session: token,
				Condition: write.Condition, Context: causal,
				Value: put.Value, TtlMs: put.TtlMs, ExpiresAtMs: put.ExpiresAtMs, KeepExpiry: put.KeepExpiry,
			}}}
		}
		return &pb.PipelineOp{Op: &pb.PipelineOp_Delete{Delete: &pb.DeleteRequest{
			Keyspace: q.name, Key: write.Key, Idempotency: idempotency, Session: token,
			Condition: write.Condition, Context: causal,
		}}}
	})
	q.noteWrite(write, appendedKey(write.Key, answer.GetWrite().GetOutcome()), err)
	if err != nil {
		return nil, err
	}

	written := answer.GetWrite()
	if written.GetOutcome() == nil {
		return nil, malformedResponse()
	}
	q.observe(ctx, written.Receipt)
	if failed := written.Outcome.GetConditionFailed(); failed != nil {
		failure := conditionFailed(q.name, string(write.Key), failed.GetCurrentVersion())
		failure.ExpiresAt = timeOf(failed.ExpiresAtMs)
		return nil, failure
	}

	q.rememberStored(write, written.Outcome.GetStored())
	return written, nil
}

// rememberStored keeps the context after a leaderless write. If that left siblings, the next write reads the key first.
// Siblings would accumulate otherwise.
func (q requests) rememberStored(write *pb.Write, stored *pb.WriteOutcome_Stored) {
	if stored != nil && (stored.Siblings == 0 || (stored.Siblings == 1 && write.GetPut() != nil)) {
		q.contexts.remember(write.Key, stored.Context)
	}
}

// send makes all attempts of a write under one idempotency key.
func (q requests) send(
	ctx context.Context, build func(*pb.IdempotencyKey, *pb.SessionToken) *pb.PipelineOp,
) (*pb.PipelineAnswer, *retries, error) {
	h := q.history(&history{})
	for isNewID := false; ; isNewID = true {
		id, err := q.client.clientID(ctx)
		if err != nil {
			return nil, nil, err
		}
		var token *pb.SessionToken
		if isWeak(pb.Mode(q.lastMode.Load())) {
			token = q.session.token()
		}

		idempotency := id.beginWrite()
		operation := build(idempotency, token)
		r := &retries{mayRepeat: func(ctx context.Context) bool {
			found, err := q.describe(ctx)
			if operation.GetIncrement() != nil {
				return err == nil && found.MayRepeatIncrements
			}
			return err == nil && found.MayRepeatPuts
		}}
		answer, err := q.call(ctx, h, r, operation)
		if hasCode(err, "UNKNOWN") && keyOf(operation) != nil {
			return nil, r, q.withLookUp(*asError(err), keyOf(operation), id, idempotency)
		}
		id.endWrite(idempotency)

		// After these errors, no attempt is in doubt, so the write can use a new id.
		if isNewID || !hasCode(err, newIDCodes...) {
			return answer, r, err
		}
	}
}

func recreated() error {
	const effect = "the write was stored without a causal context, so it may have replaced nothing"
	return unknownOutcome("the keyspace was created again as leaderless; %s; repeat the write", effect)
}

func malformedResponse() error {
	return unknownOutcome("the response does not match the request; check that client and server versions match")
}
