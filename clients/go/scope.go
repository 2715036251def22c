package fulcrum

import (
	"context"
	"iter"
	"sync"
	"sync/atomic"
)

// scope is a run of a transaction's function, or of an inner function that has joined it. It is a value of that
// function's context, and has no effect after the outer call has returned.
//
// A context also reaches goroutines for which the function does not wait, and which would take the result of a joined
// call for a commit. A call therefore joins only through the [Tx].
type scope struct {
	tx *Tx
	// Inner transactions run one at a time. Two that read and write one key would otherwise lose an update.
	turn sync.Mutex
	// outer is the function that this one runs in. It can belong to another client.
	outer *scope
}

type scopeKey struct{}

// outerCall is a call of [Client.Transact]. All its attempts share it.
type outerCall struct{ hasReturned atomic.Bool }

// OutsideTransaction returns a context with which a transaction's function can read and write without being a part of
// that transaction. Writes and transactions with this context are applied at once. They are applied again in each
// attempt, and stay if the transaction fails. The transaction may write keys that were read with this context, although
// its commit does not check these reads. The context ends with ctx.
func OutsideTransaction(ctx context.Context) context.Context {
	return context.WithValue(ctx, scopeKey{}, (*scope)(nil))
}

// enclosingScopes yields the scopes whose outer calls still run, innermost first.
func enclosingScopes(ctx context.Context) iter.Seq[*scope] {
	return func(yield func(*scope) bool) {
		for s, _ := ctx.Value(scopeKey{}).(*scope); s != nil; s = s.outer {
			if !s.tx.call.hasReturned.Load() && !yield(s) {
				return
			}
		}
	}
}

// checkOutsideTransaction rejects a write that each attempt of an enclosing transaction would repeat.
func checkOutsideTransaction(ctx context.Context) error {
	for range enclosingScopes(ctx) {
		return invalid("a transaction's function writes outside its transaction, so each attempt would repeat the write; " +
			"write through In(tx), or pass OutsideTransaction(ctx)")
	}
	return nil
}

func (tx *Tx) enter(ctx context.Context, work func(context.Context, *Tx) error) error {
	outer, _ := ctx.Value(scopeKey{}).(*scope)
	return work(context.WithValue(ctx, scopeKey{}, &scope{tx: tx, outer: outer}), tx)
}

// Transact runs work as a part of this transaction, so that a function can take either a [Client] or a Tx. Its result
// means no commit. Concurrent calls with the same context run one at a time. If work panics, or fails after a write,
// nothing commits. It fails with [ErrInvalid] for a transaction from [Client.Begin].
func (tx *Tx) Transact(ctx context.Context, work func(ctx context.Context, tx *Tx) error) error {
	if err := tx.beginInnerCall(); err != nil {
		return err
	}
	for s := range enclosingScopes(ctx) {
		if s.tx == tx {
			return s.runInTurn(ctx, work)
		}
	}
	return tx.runInnerCall(ctx, work)
}

func (tx *Tx) beginInnerCall() error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.isExplicit {
		return invalid("no call can join a transaction from Begin; pass the Tx to the function")
	}
	if tx.hasEnded {
		return invalid("the function of the transaction has returned; wait for its goroutines inside it")
	}
	tx.incompleteCalls++
	return nil
}

func (s *scope) runInTurn(ctx context.Context, work func(context.Context, *Tx) error) error {
	s.turn.Lock()
	defer s.turn.Unlock()
	return s.tx.runInnerCall(ctx, work)
}

// runInnerCall leaves the call incomplete if it panics, or fails after a write.
func (tx *Tx) runInnerCall(ctx context.Context, work func(context.Context, *Tx) error) error {
	tx.mu.Lock()
	writesBefore := tx.writeCount
	tx.mu.Unlock()

	err := tx.enter(ctx, work)
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if err == nil || tx.writeCount == writesBefore {
		tx.incompleteCalls--
	}
	return err
}
