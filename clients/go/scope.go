package fulcrum

import (
	"context"
	"iter"
	"sync"
	"sync/atomic"
)

// scope is a run of a transaction's function, or of an inner function that has joined it. It is a value of that
// function's context, and has no effect after the outer call has returned.
type scope struct {
	tx *Tx
	// Inner transactions run one at a time. Two that read and write one key would otherwise lose an update.
	turn sync.Mutex
	// outer is the function that this one runs in. It can belong to another client.
	outer *scope
}

type scopeKey struct{}

// outerCall is a call of Transact that has joined no other. All its attempts share it.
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

// join runs an inner transaction. It stays incomplete if it panics, or fails after a write.
func (s *scope) join(ctx context.Context, work func(context.Context, *Tx) error) error {
	tx := s.tx
	tx.mu.Lock()
	tx.incompleteCalls++
	hasEnded := tx.hasEnded
	tx.mu.Unlock()
	if hasEnded {
		return invalid("the call comes from an ended attempt of a running transaction, and would escape it; " +
			"wait for it inside the function, or pass OutsideTransaction(ctx)")
	}

	s.turn.Lock()
	defer s.turn.Unlock()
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
