package fulcrum_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"fulcrum.example/fulcrum"
)

func TestOnlyCommitAppliesATransactionFromBegin(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	for _, commits := range []bool{false, true} {
		tx := must(db.Begin(ctx))
		check(keys.In(tx).Put("begun", "1"))
		if commits {
			check(tx.Commit(ctx))
		} else {
			check(tx.Rollback())
		}

		for _, err := range []error{tx.Commit(ctx), tx.Rollback(), keys.In(tx).Delete("begun")} {
			if !errors.Is(err, fulcrum.ErrInvalid) {
				t.Errorf("a call after the end returned %v", err)
			}
		}
		if _, err := keys.Get(ctx, "begun"); (err == nil) != commits {
			t.Errorf("after commits=%v, Get returned %v", commits, err)
		}
	}
}

func TestCommitReportsAPhantomAsAnAbort(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	tx := must(db.Begin(ctx))
	must(keys.In(tx).Scan(ctx, fulcrum.Range{Prefix: "phantom/"}))
	check(keys.In(tx).Put("phantom/mine", ""))
	must(keys.Put(ctx, "phantom/other", ""))
	if err := tx.Commit(ctx); !errors.Is(err, fulcrum.ErrAborted) {
		t.Errorf("Commit returned %v", err)
	}
}

func TestCommitOutlastsTheLocksOfOtherCommits(t *testing.T) {
	t.Parallel()
	var writers sync.WaitGroup
	for range 4 {
		writers.Go(func() {
			tx := must(db.Begin(ctx))
			for number := range 20 {
				check(plain(db).In(tx).Put(fmt.Sprint("blind/", number), ""))
			}
			if err := tx.Commit(ctx); err != nil {
				t.Errorf("a commit without reads returned %v", err)
			}
		})
	}
	writers.Wait()
}

func TestTheFunctionOfTransactCannotCommit(t *testing.T) {
	t.Parallel()
	err := db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		check(plain(db).In(tx).Put("early", ""))
		_ = tx.Commit(ctx)
		return nil
	})
	if _, getErr := plain(db).Get(ctx, "early"); !errors.Is(err, fulcrum.ErrInvalid) || getErr == nil {
		t.Errorf("Transact returned %v, and Get %v", err, getErr)
	}
}

func TestARangeDeleteAboveTheLimitFailsItsTransaction(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	values := map[string]string{}
	for number := range 1024 {
		values[fmt.Sprint("too many/", number)] = ""
	}
	check(keys.PutMany(ctx, values))

	tx := must(db.Begin(ctx))
	check(keys.In(tx).Put("too many", ""))
	_, _ = keys.In(tx).DeleteRange(ctx, fulcrum.Range{Prefix: "too many/"})
	if err := tx.Commit(ctx); !errors.Is(err, fulcrum.ErrInvalid) || !strings.Contains(err.Error(), "plain range delete") {
		t.Errorf("Commit returned %v", err)
	}
}
