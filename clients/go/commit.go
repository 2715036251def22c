package fulcrum

import (
	"cmp"
	"context"
	"slices"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

const (
	// Groups reject attempts above this age.
	attemptMaxAge = 30 * time.Second
	// The end of the time limit is reserved for looking up an unknown outcome: a quarter of it, and at most this much.
	lookUpReserve = time.Second
	// A transaction takes read locks after this many attempts and this much time. Writers thus keep most of the time.
	attemptsWithoutLocks = 2
	timeWithoutLocks     = 100 * time.Millisecond
)

// Transact runs work as a strictly serializable transaction, across any keyspaces except async and leaderless ones. It
// runs work again after a conflict, so work must have no other effects. If work fails, Transact returns that error and
// writes nothing. Only calls through [Keyspace.In] belong to the transaction. Other writes with the context of work fail
// with [ErrInvalid]. So does the transaction if it writes a key without a condition, and work has read that key only
// outside it. [OutsideTransaction] lifts both rules.
//
// With the context of another transaction's function, Transact fails with [ErrInvalid]. [Tx.Transact] joins that one.
//
// It fails with [ErrConditionFailed] if a condition or a bound does not hold, with [ErrLeaseLost] if the lock of a fence
// was lost, and with [ErrAborted] if conflicts last until the time limit. After [ErrUnknownOutcome], [Error.LookUp] tells
// whether the transaction has committed.
func (c *Client) Transact(ctx context.Context, work func(ctx context.Context, tx *Tx) error) error {
	for outer := range enclosingScopes(ctx) {
		if outer.tx.client == c {
			return invalid("a transaction's function, or a goroutine with its context, begins another transaction; " +
				"nothing was applied; join with tx.Transact, or commit separately with OutsideTransaction(ctx)")
		}
	}
	call := &outerCall{}
	defer call.hasReturned.Store(true)

	lookUpCtx, cancel := c.limit(ctx)
	defer cancel()
	ctx, cancel = beforeLookUp(lookUpCtx)
	defer cancel()

	h := newHistory()
	var aborted *Tx
	for count := 1; ; count++ {
		h.transactionAttempt = uint32(count)
		tx, err := c.begin(ctx, h, aborted, isStarving(count-1, h.begunAt))
		if err != nil {
			return err
		}
		tx.call = call
		if err = tx.run(ctx, lookUpCtx, work); !canRestart(err) {
			return err
		}

		aborted = tx
		if backOff(ctx, count) {
			continue
		}
		if ctx.Err() == context.Canceled {
			return interrupted(ctx)
		}
		const format = "gave up after %d attempts (%s); the transaction was not applied; retry with a longer timeout"
		return newError(ErrAborted, "ABORTED", format, count, summary(asError(err))).causedBy(ctx.Err())
	}
}

// Begin starts a transaction that ends with [Tx.Commit] or [Tx.Rollback], for interfaces that need these calls. Prefer
// [Client.Transact], which retries after conflicts and cannot starve. The context applies only to this call.
//
// The transaction holds no locks, and must commit within 30 s. Its reads can date from different moments until Commit
// has succeeded. It neither joins another transaction, nor can another one join it.
func (c *Client) Begin(ctx context.Context) (*Tx, error) {
	ctx, cancel := c.limit(ctx)
	defer cancel()
	h := newHistory()
	h.transactionAttempt = 1
	tx, err := c.begin(ctx, h, nil, false)
	if err != nil {
		return nil, err
	}
	tx.isExplicit = true
	return tx, nil
}

// Commit validates the reads of a transaction from [Client.Begin], applies its writes, and ends it.
//
// It fails with [ErrAborted] if a read has changed, and the caller can begin again. After other conflicts, it repeats
// the commit until the time limit. Its other errors are those of [Client.Transact], and [ErrInvalid] after the end.
func (tx *Tx) Commit(ctx context.Context) error {
	if err := tx.close(); err != nil {
		return err
	}
	lookUpCtx, cancel := tx.client.limit(ctx)
	defer cancel()
	ctx, cancel = beforeLookUp(lookUpCtx)
	defer cancel()

	// The locks of a committed transaction outlast its response, so even the caller's last commit can abort this one.
	for count := 1; ; count++ {
		err := tx.finish(ctx, lookUpCtx, nil)
		if hasCode(err, "OUTCOME_EXPIRED") {
			return newError(ErrAborted, "ABORTED", "the transaction took over 30 s; nothing was applied; begin again")
		}
		if !tx.mayRepeatCommit(err) || !backOff(ctx, count) {
			return err
		}

		id, idErr := tx.client.newTransactionID(ctx)
		if idErr != nil {
			return err
		}
		tx.reader.id, tx.reader.firstAttempt = id, cmp.Or(tx.reader.firstAttempt, tx.reader.id)
		tx.reader.history.transactionAttempt++
	}
}

// mayRepeatCommit reports whether the same reads and writes can commit under a new id after this error.
func (tx *Tx) mayRepeatCommit(err error) bool {
	isYoung := time.Since(tx.reader.begunAt) <= attemptMaxAge
	return canRestart(err) && tx.failure == nil && isYoung && abortKind(err) != pb.AbortCause_KIND_READ_INVALIDATED
}

// Rollback ends a transaction from [Client.Begin] without its writes. It sends no request, and validates no read. It
// fails with [ErrInvalid] if the transaction has ended, so a deferred Rollback after Commit changes nothing.
func (tx *Tx) Rollback() error { return tx.close() }

// close ends a transaction from [Client.Begin], which only one call can do.
func (tx *Tx) close() error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if !tx.isExplicit {
		tx.failure = cmp.Or[error](tx.failure, invalid("Transact ends its own transaction; return from its function"))
		return tx.failure
	}
	if tx.hasEnded {
		return invalid("the transaction has already ended with Commit or Rollback; this call changed nothing")
	}
	tx.hasEnded = true
	return nil
}

// isStarving reports whether a call takes read locks after this number of lost attempts.
func isStarving(lost int, begunAt time.Time) bool {
	return lost >= attemptsWithoutLocks && time.Since(begunAt) >= timeWithoutLocks
}

// beforeLookUp returns the context of a commit. It leaves time for a lookup before the deadline.
func beforeLookUp(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, _ := ctx.Deadline()
	return context.WithDeadline(ctx, deadline.Add(-min(time.Until(deadline)/4, lookUpReserve)))
}

// begin starts an attempt, which follows the aborted one unless that is nil.
func (c *Client) begin(ctx context.Context, h *history, aborted *Tx, takesLocks bool) (*Tx, error) {
	id, err := c.newTransactionID(ctx)
	if err != nil {
		return nil, err
	}
	reads := &reader{client: c, id: id, history: h, begunAt: time.Now(), takesLocks: takesLocks}

	if aborted != nil {
		// Older transactions win conflicts, so every attempt keeps the age of the first one.
		reads.firstAttempt = cmp.Or(aborted.reader.firstAttempt, aborted.reader.id)
		isReadOnly := aborted.writeCount+len(aborted.conditions)+len(aborted.fences) == 0
		if takesLocks || isReadOnly {
			reads.prefetch(ctx, aborted.reader, isReadOnly)
		}
	}
	return &Tx{
		client: c, reader: reads, sessions: map[*session]bool{}, keys: map[keyName]*keyState{},
		scanned: map[string]*scannedRows{},
	}, nil
}

// canRestart reports whether a new attempt can commit after this error. The abort of an operator is final.
func canRestart(err error) bool {
	return hasCode(err, "ABORTED", "OUTCOME_EXPIRED") && abortKind(err) != pb.AbortCause_KIND_OPERATOR
}

func abortKind(err error) pb.AbortCause_Kind { return asError(err).details.GetAbort().GetKind() }

// end rejects further calls, so the state no longer needs the mutex. It returns the reason not to commit, if any.
func (tx *Tx) end() error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.hasEnded = true
	if tx.failure == nil && tx.incompleteCalls > 0 {
		return invalid("an inner transaction is still running, or failed after a write; return its error")
	}
	return tx.failure
}

// run runs the function and commits.
func (tx *Tx) run(ctx, lookUpCtx context.Context, work func(context.Context, *Tx) error) error {
	defer tx.reader.releaseLocks()
	defer tx.end()
	return tx.finish(ctx, lookUpCtx, tx.enter(ctx, work))
}

// finish commits, unless the function or a call has failed.
func (tx *Tx) finish(ctx, lookUpCtx context.Context, workErr error) error {
	endErr := tx.end()
	if canRestart(endErr) {
		return endErr
	}

	var writes []*pb.CommitRequest_KeyWrite
	err := cmp.Or(workErr, endErr)
	if err == nil {
		if err := tx.findLostUpdate(); err != nil {
			return err
		}
		writes, err = tx.combineWrites(ctx)
	}
	if err != nil {
		// Reads from different moments can have caused the error. It counts only if they were consistent.
		if failure := tx.commit(ctx, lookUpCtx, &pb.CommitRequest{}); canRestart(failure) {
			return failure
		}
		return err
	}

	return tx.commit(ctx, lookUpCtx, &pb.CommitRequest{Writes: writes, Conditions: tx.conditions, Fences: tx.fences})
}

func (tx *Tx) combineWrites(ctx context.Context) ([]*pb.CommitRequest_KeyWrite, error) {
	// The client checks the bounds and expiries of increments that a put or delete has replaced.
	replaced := slices.DeleteFunc(slices.Clone(tx.written), (*keyState).onlyIncrements)
	if err := tx.observe(ctx, replaced); err != nil {
		return nil, err
	}

	// The first write names the home group, which must be that of the appends.
	writes := slices.Clone(tx.appends)
	for _, state := range tx.written {
		write, err := state.combineSteps()
		if err != nil {
			return nil, err
		}
		writes = append(writes, &pb.CommitRequest_KeyWrite{Keyspace: state.keyspace, Write: write})
	}
	return writes, nil
}

// commit adds the ids and the reads to request, and sends it.
func (tx *Tx) commit(ctx, lookUpCtx context.Context, request *pb.CommitRequest) error {
	// A transaction of another client, or one from Begin, has not joined the enclosing one.
	if err := checkOutsideTransaction(ctx); err != nil && len(request.Writes) > 0 {
		return err
	}

	request.Id, request.FirstAttempt, request.Ranges = tx.reader.id, tx.reader.firstAttempt, tx.ranges
	for name, state := range tx.keys {
		if seen := state.observed; seen != nil {
			request.Reads = append(request.Reads, &pb.CommitRequest_CheckedRead{
				Keyspace: name.keyspace, Key: []byte(name.key), Version: seen.Version, Exists: seen.Value != nil,
			})
		}
	}

	// A single read is consistent by itself.
	isConsistent := tx.reader.isSnapshot || (len(request.Ranges) == 0 && len(request.Reads) <= 1)
	if len(request.Writes)+len(request.Conditions)+len(request.Fences) == 0 && isConsistent {
		return nil
	}
	if time.Since(tx.reader.begunAt) > attemptMaxAge {
		return newError(ErrAborted, "ABORTED", "the attempt took over 30 s")
	}

	// OUTCOME_EXPIRED can also mean that the transaction has committed, and that its record has expired since.
	response, err := tx.send(ctx, request)
	if len(request.Writes) > 0 && hasCode(err, "UNKNOWN", "OUTCOME_EXPIRED") {
		return tx.settle(lookUpCtx, request, asError(err))
	}
	if err != nil {
		return err
	}

	tx.addToSessions(response.GetReceipts())
	reportReceipts(ctx, response.GetReceipts())
	if failed := response.GetConditionFailed(); failed != nil {
		if failed.Fence {
			return fenceFailed(failed.Key.GetKeyspace(), string(failed.Key.GetKey()))
		}
		return conditionFailed(failed.Key.GetKeyspace(), string(failed.Key.GetKey()), failed.GetCurrentVersion())
	}
	if response.GetCommitted() == nil {
		return malformedResponse()
	}
	if versions := response.GetCommitted().Versions; len(versions) > 0 && len(response.Receipts) > 0 {
		tx.version, tx.receipt = versions[0], response.Receipts[0]
	}
	return nil
}

// send sends a commit, and repeats it under the same id if its response is lost.
func (tx *Tx) send(ctx context.Context, request *pb.CommitRequest) (*pb.CommitResponse, error) {
	r := &retries{}
	if len(request.Writes) > 0 {
		r.mayRepeat = always
	}
	call := &pb.TransactionCall{Call: &pb.TransactionCall_Commit{Commit: request}}
	answer, err := tx.client.callTransactions(ctx, tx.reader.history, r, call)
	if answer.GetCommit().GetConditionFailed() == nil {
		var keys []string
		for _, key := range answer.GetCommit().GetCommitted().GetAppendedKeys() {
			keys = append(keys, string(key))
		}
		tx.mu.Lock()
		tx.appendedKeys = keys
		tx.mu.Unlock()
		tx.client.noteCommit(request, keys, err)
	}
	return answer.GetCommit(), err
}

// settle returns nil if the transaction has committed although its commit has no response.
func (tx *Tx) settle(ctx context.Context, commit *pb.CommitRequest, cause *Error) error {
	// The home group aborts the transaction if it is still undecided.
	home := &pb.KeyRef{Keyspace: commit.Writes[0].Keyspace, Key: commit.Writes[0].Write.Key}
	request := &pb.TransactionOutcomeRequest{Id: commit.Id, FirstWritten: home, FirstWrittenVerified: true, Settle: true}

	lookUp := func(ctx context.Context, h *history) (bool, error) {
		isCommitted, err := tx.lookUp(ctx, h, request)
		if isCommitted {
			tx.client.noteCommit(commit, tx.AppendedKeys(), nil)
		}
		return isCommitted, err
	}

	isCommitted, err := lookUp(ctx, tx.reader.history)
	switch {
	case err != nil:
		const format = "the transaction may have committed (%s); call LookUp of this error before you run it again"
		failure := unknownOutcome(format, summary(cause)).causedBy(cause.cause)
		failure.lookUp = func(ctx context.Context) (bool, error) { return lookUp(ctx, nil) }
		return failure
	case isCommitted:
		return nil
	default:
		return newError(ErrAborted, "ABORTED", "the commit had no response")
	}
}

func (tx *Tx) lookUp(ctx context.Context, h *history, request *pb.TransactionOutcomeRequest) (bool, error) {
	ctx, cancel := tx.client.limit(ctx)
	defer cancel()
	outcome := &pb.TransactionOutcomeResponse{}
	err := tx.client.call(ctx, &retries{}, func(current *router) error {
		return current.unary(ctx, "Transactions/GetOutcome", request, outcome, h.lookUpHeaders()...)
	})
	if err != nil {
		return false, unknownOutcome("the outcome is still unknown (%s); look it up again", summary(asError(err)))
	}

	for each := range tx.sessions {
		for _, part := range outcome.Parts {
			each.markUnknown(part.Group)
		}
	}
	isCommitted := outcome.State == pb.TransactionOutcomeResponse_STATE_COMMITTED
	if !isCommitted && outcome.State != pb.TransactionOutcomeResponse_STATE_ABORTED {
		return false, unknownOutcome("the outcome is unknown (%v); read the keys of the transaction", outcome.State)
	}

	// A lookup has only the number of the first append. Each further one has the next.
	var keys []string
	for _, part := range outcome.Parts {
		for index := 0; part.FirstAppended != nil && index < len(tx.appends); index++ {
			keys = append(keys, string(tx.appends[index].Write.Key)+Key(int64(*part.FirstAppended)+int64(index)))
		}
	}
	if len(outcome.Parts) > 0 {
		tx.mu.Lock()
		defer tx.mu.Unlock()
		tx.version, tx.receipt, tx.appendedKeys = outcome.Parts[0].Version, outcome.Receipt, keys
	}
	return isCommitted, nil
}

func (c *Client) callTransactions(
	ctx context.Context, h *history, r *retries, call *pb.TransactionCall,
) (*pb.TransactionAnswer, error) {
	call.Trace = traceOf(c.traceParent(ctx))
	request, err := encode(call)
	if err != nil {
		return nil, err
	}

	if h != nil && h.keyspace == "" {
		h.keyspace = firstKeyspace(call)
	}

	var answer *pb.TransactionAnswer
	err = c.call(ctx, r, func(current *router) (err error) {
		taken, encoded := h.beginRequest()
		answer, err = current.transactions.send(ctx, withHistory(request, transactionHistoryField, encoded))
		h.endRequest(taken, stateAfter(err))
		return err
	})
	return answer, err
}
