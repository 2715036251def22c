package fulcrum_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
)

func addInTransaction(ctx context.Context, client *fulcrum.Client, key string) error {
	return client.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error {
		return plain(client).In(tx).Increment(key, 1)
	})
}

func TestEveryPlainWriteInsideATransactionIsRejected(t *testing.T) {
	t.Parallel()
	const key = "scope/rejected"
	other := must(fulcrum.New(fulcrum.Config{Timeout: patience}))
	defer other.Close()
	must(plain(db).Put(ctx, key, "1"))

	check(db.Transact(ctx, func(ctx context.Context, _ *fulcrum.Tx) error {
		for _, keys := range []*fulcrum.Keyspace[string]{plain(db), plain(other)} {
			begun := must(db.Begin(ctx))
			check(plain(db).In(begun).Delete(key))
			for _, err := range []error{
				errOf(keys.Put(ctx, key, "2")), errOf(keys.Delete(ctx, key)), errOf(keys.Increment(ctx, key, 1)),
				errOf(keys.Update(ctx, key, nil)), errOf(keys.Touch(ctx, key, time.Second)),
				keys.PutMany(ctx, map[string]string{key: "2"}), keys.DeleteMany(ctx, []string{key}),
				errOf(keys.DeleteRange(ctx, fulcrum.Range{Prefix: key})),
				addInTransaction(ctx, other, key), begun.Commit(ctx),
			} {
				failsWith(t, err, "OutsideTransaction")
			}
		}
		return nil
	}))
	equal(t, must(plain(db).Get(ctx, key)).Value, "1")
}

func TestExplicitWritesOutlastAFailedTransaction(t *testing.T) {
	t.Parallel()
	const key = "scope/explicit"
	failure := errors.New("sold out")
	err := db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		must(plain(db).Increment(fulcrum.OutsideTransaction(ctx), key, 1))
		check(addInTransaction(fulcrum.OutsideTransaction(ctx), db, key))
		check(tx.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error { return plain(db).In(tx).Increment(key, 1) }))
		return failure
	})
	equal(t, []any{err, must(plain(db).Get(ctx, key)).Value}, []any{failure, "2"})
}

func TestADetachedGoroutineCannotReportATransactionThatIsLostWithTheAttempt(t *testing.T) {
	t.Parallel()
	_ = db.Transact(ctx, func(ctx context.Context, _ *fulcrum.Tx) error {
		wait := inBackground(func() error { return addInTransaction(context.WithoutCancel(ctx), db, "scope/detached") })
		failsWith(t, wait(), "tx.Transact")
		return errors.New("sold out")
	})
	fails(t, errOf(plain(db).Get(ctx, "scope/detached")), fulcrum.ErrNotFound)
}

func TestATransactionCannotWriteWhatItHasReadOutsideItselfAndDoesNotRunAgain(t *testing.T) {
	t.Parallel()
	const key = "scope/slip/b"
	keys, other := plain(db), connect(t, fulcrum.Config{})
	check(keys.PutMany(ctx, map[string]string{"scope/slip/a": "1", key: "1"}))
	firstRow := func(reverse bool) func(context.Context) {
		return func(ctx context.Context) {
			for entry, err := range keys.Scan(ctx, fulcrum.Range{Prefix: "scope/slip/", Reverse: reverse}) {
				must(entry, err)
				break
			}
		}
	}
	runs := 0
	writeAfter := func(read func(context.Context)) error {
		return db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
			runs++
			read(ctx)
			return keys.In(tx).Increment(key, 1)
		})
	}

	slips := []func(context.Context){
		func(ctx context.Context) { must(must(keys.WithSession("")).Siblings(ctx, key)) },
		firstRow(true),
		func(ctx context.Context) { must(keys.In(must(db.Begin(ctx))).Get(ctx, key)) },
		func(ctx context.Context) {
			check(other.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
				return errOf(plain(other).In(tx).Scan(ctx, fulcrum.Range{Prefix: key}))
			}))
		},
	}
	for _, slip := range slips {
		err := writeAfter(slip)
		for _, text := range []string{`"plain"`, "In(tx)", "OutsideTransaction"} {
			failsWith(t, err, text)
		}
	}
	equal(t, []any{runs, must(keys.Get(ctx, key)).Value}, []any{len(slips), "1"})

	check(writeAfter(firstRow(false)))
	check(writeAfter(func(ctx context.Context) { must(keys.Get(fulcrum.OutsideTransaction(ctx), key)) }))
	equal(t, must(keys.Get(ctx, key)).Value, "3")
}

func TestLocksAndLeasesWorkInsideATransaction(t *testing.T) {
	t.Parallel()
	check(db.Transact(ctx, func(ctx context.Context, _ *fulcrum.Tx) error {
		lock := must(plain(db).Lock(ctx, "scope/lock"))
		lease := must(plain(db).Lease())
		must(lease.Put(ctx, "scope/leased", ""))
		return errors.Join(lease.Release(ctx), lock.Unlock(ctx))
	}))
	fails(t, errOf(plain(db).Get(ctx, "scope/leased")), fulcrum.ErrNotFound)
}

func TestTheContextOfAnEndedAttemptFailsUntilTheOuterCallReturns(t *testing.T) {
	t.Parallel()
	for index, ending := range []error{nil, errors.New("sold out")} {
		key := fmt.Sprint("scope/ended/", index)
		var ended context.Context
		err := db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
			_, _ = plain(db).In(tx).Get(ctx, key+"/read")
			_ = plain(db).In(tx).Put(key+"/read", "")
			if ended == nil {
				ended = context.WithoutCancel(ctx)
				return errOf(plain(db).Put(fulcrum.OutsideTransaction(ctx), key+"/read", "conflict"))
			}
			failsWith(t, addInTransaction(ended, db, key), "tx.Transact")
			failsWith(t, errOf(plain(db).Increment(ended, key, 1)), "OutsideTransaction")
			return ending
		})
		equal(t, err, ending)

		check(addInTransaction(ended, db, key))
		equal(t, must(plain(db).Increment(ended, key, 1)), 2)
	}
}
