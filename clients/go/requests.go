package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

// keyspace is what all handles of one keyspace share.
type keyspace struct {
	client         *Client
	name           string
	defaultSession *session
	description    *cached[*pb.Keyspace]
	contexts       causalContexts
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
func (q requests) call(ctx context.Context, r *retries, operation *pb.PipelineOp) (*pb.PipelineAnswer, error) {
	request, err := encode(operation)
	if err != nil {
		return nil, err
	}
	var answer keyAnswer
	err = q.callEncoded(ctx, r, request, &answer)
	return answer.PipelineAnswer, err
}

func (q requests) callEncoded(ctx context.Context, r *retries, request []byte, answer *keyAnswer) error {
	if trace := traceOf(q.client.traceParent(ctx)); trace != nil {
		request = appendField(request, traceField, trace)
	}

	err := q.client.call(ctx, r, func(current *router) (err error) {
		*answer, err = current.keys.send(ctx, request)
		for _, item := range answer.GetBatchGet().GetItems() {
			q.client.routers.observe(ctx, current, item.GetError().GetCode())
		}
		for _, item := range answer.GetBatchWrite().GetItems() {
			q.client.routers.observe(ctx, current, item.GetError().GetCode())
		}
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
	if err := q.callEncoded(ctx, &retries{}, request, answer); err != nil {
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
	answer, err := q.call(ctx, &retries{}, &pb.PipelineOp{Op: &pb.PipelineOp_BatchGet{BatchGet: request}})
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

// write applies one write. A leaderless put or delete without a context gets the last known one, or reads it first.
func (q requests) write(ctx context.Context, write *pb.Write) (*pb.WriteResponse, error) {
	if write.Condition != nil || write.GetIncrement() != nil {
		return q.writeOne(ctx, write, nil)
	}
	// The write makes the known context obsolete, even if its response is lost.
	known, isKnown := q.contexts.take(write.Key)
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
		// These errors mean that the context is outdated, or that the keyspace was created again in another mode.
		if written, err := q.writeOne(ctx, write, known); !hasCode(err, "TOO_MANY_SIBLINGS", "NOT_IN_MODE") {
			return written, err
		}
	}

	// The read accepts Eventual, because a write may need fewer replicas than a read.
	options := &pb.ReadOptions{Consistency: Session.wire, Acceptable: []*pb.Consistency{Eventual.wire}}
	options.Session = q.session.token()
	found, err := q.get(ctx, write.Key, options)
	if err != nil {
		return nil, err
	}
	q.contexts.take(write.Key)
	return q.writeOne(ctx, write, found.Context)
}

func (q requests) writeOne(ctx context.Context, write *pb.Write, causal []byte) (*pb.WriteResponse, error) {
	answer, _, err := q.send(ctx, func(idempotency *pb.IdempotencyKey, token *pb.SessionToken) *pb.PipelineOp {
		if add := write.GetIncrement(); add != nil {
			return &pb.PipelineOp{Op: &pb.PipelineOp_Increment{Increment: &pb.IncrementRequest{
				Keyspace: q.name, Key: write.Key, Idempotency: idempotency, Session: token,
				By: add.By, TtlMs: add.TtlMs, AtLeast: add.AtLeast,
			}}}
		}
		if put := write.GetPut(); put != nil {
			return &pb.PipelineOp{Op: &pb.PipelineOp_Put{Put: &pb.PutRequest{
				Keyspace: q.name, Key: write.Key, Idempotency: idempotency, Session: token,
				Condition: write.Condition, Context: causal,
				Value: put.Value, TtlMs: put.TtlMs, ExpiresAtMs: put.ExpiresAtMs,
			}}}
		}
		return &pb.PipelineOp{Op: &pb.PipelineOp_Delete{Delete: &pb.DeleteRequest{
			Keyspace: q.name, Key: write.Key, Idempotency: idempotency, Session: token,
			Condition: write.Condition, Context: causal,
		}}}
	})
	if err != nil {
		return nil, err
	}

	written := answer.GetWrite()
	if written.GetOutcome() == nil {
		return nil, malformedResponse()
	}
	q.observe(ctx, written.Receipt)
	if failed := written.Outcome.GetConditionFailed(); failed != nil {
		return nil, conditionFailed(q.name, string(write.Key), failed.GetCurrentVersion())
	}

	// After a write that left siblings, the next one reads the key first. Siblings would accumulate otherwise.
	if stored := written.Outcome.GetStored(); stored != nil {
		if stored.Siblings == 0 || (stored.Siblings == 1 && write.GetPut() != nil) {
			q.contexts.remember(write.Key, stored.Context)
		}
	}
	return written, nil
}

// writeMany applies unconditional puts or deletes of different keys, in as many requests as they need.
func (q requests) writeMany(ctx context.Context, writes []*pb.Write) error {
	var failures []error
	for batch := range batches(writes, func(write *pb.Write) int { return proto.Size(write) }) {
		ofBatch, err := q.writeBatch(ctx, batch)
		if err != nil {
			if len(batch) == len(writes) || (len(failures) == 0 && asError(err).NothingApplied()) {
				return err
			}
			ofBatch = slices.Repeat([]error{err}, len(batch))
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
		case errors.Is(failure, ErrUnavailable) || failure.Code == "OUTCOME_EXPIRED":
			writeSingly(index)
		default:
			failures[index] = failure
		}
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

// send makes all attempts of a write under one idempotency key.
func (q requests) send(
	ctx context.Context, build func(*pb.IdempotencyKey, *pb.SessionToken) *pb.PipelineOp,
) (*pb.PipelineAnswer, *retries, error) {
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
		answer, err := q.call(ctx, r, operation)
		id.endWrite(idempotency)

		// After this error, the cluster's time has jumped. No attempt is in doubt, so the write can use a new id.
		if isNewID || !hasCode(err, "OUTCOME_EXPIRED") {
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
