package fulcrum_test

import (
	"context"
	"strings"
	"testing"

	"fulcrum.example/fulcrum"
)

func failsWith(t *testing.T, err error, advice string) {
	t.Helper()
	if !strings.Contains(fails(t, err, fulcrum.ErrInvalid).Error(), advice) {
		t.Fatalf("got the error %v, want the advice %q", err, advice)
	}
}

func TestABoundOutsideThePrefixIsRejectedWithTheWholeKey(t *testing.T) {
	t.Parallel()
	prefix := fulcrum.Key("bounded")
	_, err := plain(db).DeleteRange(ctx, fulcrum.Range{Prefix: prefix, Start: prefix, End: fulcrum.Key(5)})
	failsWith(t, err, `("bounded", 5)`)
	failsWith(t, errOf(plain(db).DeleteRange(ctx, fulcrum.Range{Prefix: prefix, After: prefix})), "takes only")
}

func TestATransactionContinuesAfterAKey(t *testing.T) {
	t.Parallel()
	check(plain(db).PutMany(ctx, map[string]string{"{paged}a": "", "{paged}b": "", "{paged}c": ""}))
	var entries []fulcrum.Entry[string]
	check(db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) (err error) {
		entries, err = plain(db).In(tx).Scan(ctx, fulcrum.Range{Prefix: "{paged}", After: "{paged}c", Reverse: true})
		return err
	}))
	equal(t, []any{len(entries), entries[0].Key}, []any{2, "{paged}b"})
}

func TestACodecCanReuseItsBuffer(t *testing.T) {
	t.Parallel()
	buffer := make([]byte, 1)
	encode := func(text string) ([]byte, error) { return append(buffer[:0], text...), nil }
	keys := fulcrum.Typed(plain(db), fulcrum.Codec[string]{Encode: encode, Decode: fulcrum.Text.Decode})
	check(keys.PutMany(ctx, map[string]string{"reuse/a": "a", "reuse/b": "b"}))
	entries := must(keys.GetMany(ctx, []string{"reuse/a", "reuse/b"}))
	equal(t, entries[0].Value+entries[1].Value, "ab")
}

func TestATransactionSharesNoBytesWithItsFunction(t *testing.T) {
	t.Parallel()
	check(db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		keys := db.Keyspace("plain").In(tx)
		value := []byte("kept")
		check(keys.Put("{shared}", value))
		clear(value)
		clear(must(keys.Get(ctx, "{shared}")).Value)
		clear(must(keys.Scan(ctx, fulcrum.Range{Prefix: "{shared}"}))[0].Value)
		return nil
	}))
	equal(t, must(plain(db).Get(ctx, "{shared}")).Value, "kept")
}

func TestTheContextOfALockCannotWaitForThatLock(t *testing.T) {
	t.Parallel()
	lock := must(plain(db).Lock(ctx, "nested"))
	failsWith(t, errOf(plain(db).Lock(lock.Context(), "nested")), "not reentrant")
	check(must(plain(db).Lock(lock.Context(), "nested/other")).Unlock(ctx))
	check(lock.Unlock(ctx))
}

func TestATimeoutWithoutAUnitIsRejected(t *testing.T) {
	t.Parallel()
	failsWith(t, errOf(fulcrum.New(fulcrum.Config{Timeout: 30})), "10*time.Second")
}
