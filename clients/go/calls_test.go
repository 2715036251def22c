package fulcrum_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
	"fulcrum.example/fulcrum/fulcrumtest"
)

func TestMisuseFailsBeforeAnythingIsSent(t *testing.T) {
	t.Parallel()
	// No router has this address, so a request would fail with another error.
	keys := plain(connect(t, fulcrum.Config{Routers: []string{"127.0.0.1:1"}, Timeout: time.Second}))
	for advice, err := range map[string]error{
		"10*time.Second":     errOf(keys.Put(ctx, "k", "", fulcrum.TTL(60))),
		"time to live is 0":  errOf(keys.Touch(ctx, "k", 0)),
		"is -1s":             errOf(keys.Increment(ctx, "k", 1, fulcrum.TTL(-time.Second))),
		"each once":          errOf(keys.Put(ctx, "k", "", fulcrum.IfAbsent(), fulcrum.IfExists())),
		"Increment takes":    errOf(keys.Increment(ctx, "k", 1, fulcrum.IfAbsent())),
		"Delete takes":       errOf(keys.Delete(ctx, "k", fulcrum.WriteOption{})),
		"PutMany takes":      keys.PutMany(ctx, map[string]string{"k": ""}, fulcrum.IfAbsent()),
		"time.Millisecond":   errOf(keys.Get(ctx, "k", fulcrum.Bounded(500))),
		"Accept":             errOf(keys.Get(ctx, "k", fulcrum.Session, fulcrum.Eventual)),
		"DeleteAll":          errOf(keys.DeleteRange(ctx, fulcrum.Range{})),
		"both Start and End": errOf(keys.DeleteRange(ctx, fulcrum.Range{Start: "k", End: ""})),
		"DeleteBefore":       errOf(keys.DeleteRange(ctx, fulcrum.Range{Start: "", End: "k"})),
		"empty prefix or":    errOf(keys.DeleteRange(ctx, fulcrum.Range{Prefix: "k", Start: "k1"})),
		"start is empty":     errOf(keys.DeleteFrom(ctx, "")),
		"end is empty":       errOf(keys.DeleteBefore(ctx, "")),
		"not empty":          errOf(keys.Watch(ctx, fulcrum.WatchOptions{Key: ""})),
		"or All":             errOf(keys.Watch(ctx, fulcrum.WatchOptions{Key: "k", All: true})),
		"only Prefix":        errOf(keys.DeleteRange(ctx, fulcrum.Range{Prefix: "k", Limit: 1})),
		"Range.Limit":        errOf(keys.Count(ctx, fulcrum.Range{Limit: -1})),
		"either":             errOf(keys.Watch(ctx, fulcrum.WatchOptions{Key: "k", Prefix: "k"})),
		"no resume token":    errOf(keys.Watch(ctx, fulcrum.WatchOptions{All: true, ResumeToken: "!"})),
		"Watch.ResumeToken":  errOf(keys.Watch(ctx, fulcrum.WatchOptions{All: true, ResumeToken: "EggIARIECAEQBQ"})),
		"no session token":   errOf(keys.WithSession("eAE")),
		"use 5s to":          errOf(keys.Lock(ctx, "k", fulcrum.TTL(time.Second))),
		"HOST:PORT":          errOf(fulcrum.New(fulcrum.Config{Routers: []string{"localhost"}})),
		"scheme":             errOf(fulcrum.New(fulcrum.Config{Routers: []string{"https://localhost:1"}})),
		"TokenInClear":       errOf(fulcrum.New(fulcrum.Config{Routers: []string{"db.example:1"}, Token: "fulcrum_a_b"})),
		"fulcrum_<id>":       errOf(fulcrum.New(fulcrum.Config{Token: "secret"})),
	} {
		if !errors.Is(err, fulcrum.ErrInvalid) || !strings.Contains(err.Error(), advice) {
			t.Errorf("got %v, want an error with %q", err, advice)
		}
	}
}

func TestOpenRangesHaveExplicitCalls(t *testing.T) {
	t.Parallel()
	spec := &fulcrum.KeyspaceSpec{Groups: new(uint32(1))}
	keys := fulcrum.Typed(must(db.EnsureKeyspace(ctx, "open", spec)), fulcrum.Text)
	check(keys.PutMany(ctx, map[string]string{"a": "", "b": "", "c": "", "d": ""}))
	equal(t, must(keys.DeleteBefore(ctx, "b")).Deleted, 1)
	equal(t, must(keys.DeleteFrom(ctx, "c")).Deleted, 2)

	watch := must(keys.Watch(within(t, patience), fulcrum.WatchOptions{All: true, IncludeCurrent: true}))
	equal(t, must(nextEvent(watch)).Key, "b")
}

func TestAValueThatFailsToDecodeNamesItsKey(t *testing.T) {
	t.Parallel()
	numbers := fulcrum.Typed(plain(db), fulcrum.JSON[int]())
	watch := must(numbers.Watch(within(t, patience), fulcrum.WatchOptions{Prefix: "{codec}"}))
	must(plain(db).Put(ctx, "{codec}a", "tea"))
	must(numbers.Put(ctx, "{codec}b", 7))

	inTransaction := db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		return errOf(numbers.In(tx).Get(ctx, "{codec}a"))
	})
	for _, err := range []error{
		errOf(numbers.Get(ctx, "{codec}a")),
		errOf(numbers.GetMany(ctx, []string{"{codec}b", "{codec}a"})),
		errOf(collect(numbers.Scan(ctx, fulcrum.Range{Prefix: "{codec}"}))),
		errOf(nextEvent(watch)),
		inTransaction,
	} {
		equal(t, fails(t, err, fulcrum.ErrCodec).Key, "{codec}a")
	}
	equal(t, must(nextEvent(watch)).Value, 7)
}

func TestTouchNeverShortensAndUpdateKeepsTheExpiry(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"sync", "async", "leaderless"} {
		spec := &fulcrum.KeyspaceSpec{Mode: &mode, Groups: new(uint32(1))}
		keys := fulcrum.Typed(must(db.EnsureKeyspace(ctx, "touch-"+mode, spec)), fulcrum.Text)
		expiry := func() time.Time { return must(keys.Get(ctx, "k")).ExpiresAt }
		equal(t, must(keys.Touch(ctx, "k", time.Hour)), false)

		must(keys.Put(ctx, "k", "a"))
		equal(t, must(keys.Touch(ctx, "k", time.Hour)), true)
		equal(t, expiry().IsZero(), true)

		must(keys.Put(ctx, "k", "a", fulcrum.TTL(time.Hour)))
		first := expiry()
		must(keys.Touch(ctx, "k", time.Minute))
		must(keys.Update(ctx, "k", func(values []string) (string, error) { return values[0] + "b", nil }))
		equal(t, expiry(), first)

		must(keys.Touch(ctx, "k", 3*time.Hour))
		equal(t, expiry().Sub(first) > time.Hour, true)
		equal(t, must(keys.Get(ctx, "k")).Value, "ab")

		must(keys.Update(ctx, "k", func([]string) (string, error) { return "", fulcrum.DeleteKey }))
		fails(t, errOf(keys.Get(ctx, "k")), fulcrum.ErrNotFound)
	}
}

func TestUpdateWinsAgainstAWriteInEachAttempt(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	must(keys.Put(ctx, "starving", "0", fulcrum.TTL(time.Hour)))
	expiry := must(keys.Get(ctx, "starving")).ExpiresAt

	// Only a read lock delays the rival. It then finds no counter, and changes nothing.
	var rivals sync.WaitGroup
	written, err := keys.Update(ctx, "starving", func([]string) (string, error) {
		wait, stop := context.WithTimeout(ctx, 300*time.Millisecond)
		rivals.Go(func() {
			defer stop()
			_, _ = keys.Increment(ctx, "starving", 1)
		})
		<-wait.Done()
		return "merged", nil
	})
	rivals.Wait()
	equal(t, err, nil)

	entry := must(keys.Get(ctx, "starving"))
	equal(t, []any{entry.Value, entry.Version, entry.ExpiresAt}, []any{"merged", written.Version, expiry})
	equal(t, written.Existed && written.Receipt != nil, true)
}

func TestConcurrentUpdatesAndTransactionsLoseNothing(t *testing.T) {
	t.Parallel()
	numbers := fulcrum.Typed(plain(db), fulcrum.JSON[int]())
	check(numbers.PutMany(ctx, map[string]int{"race/a": 0, "race/b": 0, "race/c": 0}))
	addOne := func(ctx context.Context, tx *fulcrum.Tx) error {
		entries, err := numbers.In(tx).GetMany(ctx, []string{"race/b", "race/c"})
		for _, entry := range entries {
			_ = numbers.In(tx).Put(entry.Key, entry.Value+1)
		}
		return err
	}

	var workers sync.WaitGroup
	for range 12 {
		workers.Go(func() {
			must(numbers.Update(ctx, "race/a", func(values []int) (int, error) { return values[0] + 1, nil }))
			check(db.Transact(ctx, addOne))
		})
	}
	workers.Wait()
	for entry, err := range numbers.Scan(ctx, fulcrum.Range{Prefix: "race/"}) {
		equal(t, must(entry, err).Value, 12)
	}
}

func TestATransactionWhoseReadsKeepChangingTakesLocks(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	var writes sync.WaitGroup
	defer writes.Wait()
	check(db.Transact(ctx, func(inner context.Context, tx *fulcrum.Tx) error {
		if _, err := keys.In(tx).GetMany(inner, []string{"starve/hot"}); err != nil {
			return err
		}

		// Only a read lock delays this write until the commit.
		done := make(chan struct{})
		writes.Go(func() {
			must(keys.Increment(ctx, "starve/hot", 1))
			close(done)
		})
		select {
		case <-done:
		case <-time.After(300 * time.Millisecond):
		}
		return keys.In(tx).Put("starve/result", "")
	}))
}

func TestAnInnerTransactionJoinsTheOuterOne(t *testing.T) {
	t.Parallel()
	keys, failure := plain(db), errors.New("out of stock")
	put := func(key string, result error) func(context.Context, *fulcrum.Tx) error {
		return func(_ context.Context, tx *fulcrum.Tx) error { return errors.Join(keys.In(tx).Put(key, ""), result) }
	}

	// The outer one fails, the outer one ignores a failure of the inner one, and a write fails unnoticed.
	equal(t, db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		check(tx.Transact(ctx, put("nested/a", nil)))
		return failure
	}), failure)
	fails(t, db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		_ = tx.Transact(ctx, put("nested/c", failure))
		return nil
	}), fulcrum.ErrInvalid)
	fails(t, db.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error {
		_ = keys.In(tx).Put("nested/d", "\xff")
		return nil
	}), fulcrum.ErrCodec)
	equal(t, hasKeys("nested/", 0)(), true)

	check(db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		check(tx.Transact(ctx, put("nested/e", nil)))
		return errOf(keys.In(tx).Get(ctx, "nested/e"))
	}))
	equal(t, hasKeys("nested/", 1)(), true)
}

func TestASessionPassesBetweenClients(t *testing.T) {
	t.Parallel()
	writer := must(plain(db).WithSession(""))
	equal(t, writer.SessionToken(), "")
	written := must(writer.Put(ctx, "session", "mine"))

	other := plain(connect(t, fulcrum.Config{}))
	reader := must(other.WithSession(writer.SessionToken()))
	equal(t, reader.SendsPosition(written.Receipt.Group), true)
	entry := must(reader.Get(ctx, "session"))
	equal(t, entry.Value, "mine")
	equal(t, entry.Receipt.Asked.GetSession() != nil, true)
	equal(t, other.SessionToken(), "")

	// A group with an unknown position stays unknown in the text, until its primary has answered.
	writer.MarkUnknown(written.Receipt.Group)
	reader = must(other.WithSession(writer.SessionToken()))
	equal(t, reader.SendsPosition(written.Receipt.Group), false)
	must(reader.Get(ctx, "session"))
	equal(t, reader.SendsPosition(written.Receipt.Group), true)
}

func TestAWatchContinuesASnapshotAndReportsProgress(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	must(keys.Put(ctx, "continued", "before"))
	snapshot := must(db.Snapshot(ctx, keys.Name()))
	check(snapshot.Close())
	check(db.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error {
		return keys.In(tx).Put("continued", "after")
	}))

	watch := must(keys.Watch(within(t, patience), fulcrum.WatchOptions{Key: "continued", After: snapshot, Progress: true}))
	defer watch.Close()
	event := must(nextEvent(watch))
	for event.Kind == fulcrum.EventProgress {
		event = must(nextEvent(watch))
	}
	equal(t, event.Value, "after")
	equal(t, event.Transaction != "" && event.EndsEntry, true)
	progress := must(nextEvent(watch))
	equal(t, progress.Kind, fulcrum.EventProgress)
	equal(t, event.Group != 0 && progress.Group == event.Group && !progress.Time.Before(event.Time), true)
}

func TestAWatchEndsAtASnapshotAndItsTokenContinues(t *testing.T) {
	t.Parallel()
	const prefix, count = "until/", 10
	keys := plain(db)
	snapshotAfter := func(phase string) *fulcrum.Snapshot {
		for n := range count {
			must(keys.Put(ctx, fmt.Sprint(prefix, n), phase))
		}
		snapshot := must(db.SnapshotWithHistory(ctx, keys.Name()))
		check(snapshot.Close())
		return snapshot
	}
	reports := func(phase string, options fulcrum.WatchOptions) (token string) {
		watch := must(keys.Watch(within(t, patience), options))
		seen := map[string]bool{}
		for event, err := range watch.Events() {
			equal(t, err, nil)
			equal(t, event.Value, phase)
			equal(t, seen[event.Key], false)
			seen[event.Key] = true
		}
		equal(t, len(seen), count)
		return watch.ResumeToken()
	}

	first, second, third := snapshotAfter("before"), snapshotAfter("between"), snapshotAfter("later")
	token := reports("between", fulcrum.WatchOptions{Prefix: prefix, After: first, Until: second})
	reports("later", fulcrum.WatchOptions{Prefix: prefix, ResumeToken: token, Until: third})
}

func TestCallsReportTheirReceiptsToTheContext(t *testing.T) {
	t.Parallel()
	const key = "{receipts}"
	keys := plain(db)
	count := 0
	ctx := fulcrum.WithReceipts(ctx, func(*fulcrum.Receipt) { count++ })
	reports := func(err error) {
		t.Helper()
		check(err)
		equal(t, count > 0, true)
		count = 0
	}

	reports(keys.PutMany(ctx, map[string]string{key: "1"}))
	reports(errOf(keys.Increment(ctx, key, 1)))
	reports(errOf(keys.GetMany(ctx, []string{key})))
	reports(errOf(keys.Count(ctx, fulcrum.Range{Prefix: key})))
	reports(db.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error { return keys.In(tx).Put(key, "") }))
	reports(errOf(keys.DeleteRange(ctx, fulcrum.Range{Prefix: key})))
}

func TestAWatchResumesAfterEachEvent(t *testing.T) {
	t.Parallel()
	options := fulcrum.WatchOptions{Prefix: "{token}"}
	watch := must(plain(db).Watch(within(t, patience), options))
	check(plain(db).PutMany(ctx, map[string]string{"{token}a": "", "{token}b": "", "{token}c": ""}))

	seen := map[string]bool{}
	for range 3 {
		seen[must(nextEvent(watch)).Key] = true
		options.ResumeToken = watch.ResumeToken()
		watch.Close()
		watch = must(plain(db).Watch(within(t, patience), options))
	}
	equal(t, len(seen), 3)
	watch.Close()
	for range watch.Events() {
		t.Fatal("a closed watch has yielded an item")
	}
}

func TestBatchesSplitThemselves(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	var names []string
	values := map[string]string{}
	for number := range 1100 {
		names = append(names, fmt.Sprint("split/", number))
		values[names[number]] = fmt.Sprintf("%8300d", number)
	}

	check(keys.PutMany(ctx, values))
	for index, entry := range must(keys.GetMany(ctx, names)) {
		equal(t, entry.Value, values[names[index]])
	}

	// The oversized key is in the second request.
	oversized := strings.Repeat("z", 5000)
	failure := fails(t, keys.DeleteMany(ctx, append(names, oversized)), fulcrum.ErrIncomplete)
	fails(t, failure.Failures[oversized], fulcrum.ErrInvalid)
	fails(t, errOf(keys.Get(ctx, names[0])), fulcrum.ErrNotFound)
}

func TestABatchNamesItsFailedWrites(t *testing.T) {
	t.Parallel()
	keys := must(db.CreateKeyspace(ctx, "batch", &fulcrum.KeyspaceSpec{Mode: new("leaderless"), Groups: new(uint32(1))}))
	failure := fails(t, keys.PutMany(ctx, map[string][]byte{"": nil, "fine": nil}), fulcrum.ErrIncomplete)
	equal(t, len(failure.Failures), 1)
	fails(t, failure.Failures[""], fulcrum.ErrInvalid)
}

func TestALockRenewsItselfAndReportsItsLoss(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	lock := must(keys.Lock(ctx, "renewed", fulcrum.TTL(30*time.Second), fulcrum.Holder("alice")))
	first := lock.RenewedAt()
	until(t, func() bool { return lock.RenewedAt().After(first) })
	late := fails(t, errOf(keys.Lock(within(t, 200*time.Millisecond), "renewed")), context.DeadlineExceeded)
	equal(t, strings.Contains(late.Error(), "held by alice"), true)
	check(lock.Err())

	lock.Age(27 * time.Second)
	fails(t, lock.Err(), fulcrum.ErrLeaseLost)
	fails(t, context.Cause(lock.Context()), fulcrum.ErrLeaseLost)
	fails(t, lock.Unlock(within(t, 0)), fulcrum.ErrLeaseLost)
	equal(t, must(keys.HeldLock(ctx, "renewed")) == nil, true)
}

func TestAnObserverSeesEachLeader(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	var seen []string
	var leadership *fulcrum.Lock
	for leader, err := range keys.ObserveLock(within(t, patience), "observed") {
		check(err)
		if leader != nil {
			seen = append(seen, must(leader.Value()))
			check(leadership.Unlock(ctx))
		} else if len(seen) < 2 {
			leadership = must(keys.Campaign(ctx, "observed", []string{"alice", "bob"}[len(seen)]))
		} else {
			break
		}
	}
	equal(t, strings.Join(seen, " "), "alice bob")
}

func TestCloseReleasesLeasesAndEndsWatches(t *testing.T) {
	t.Parallel()
	client := connect(t, fulcrum.Config{})
	lease := must(plain(client).Lease(fulcrum.TTL(10 * time.Minute)))
	for number := range 2 {
		must(lease.Put(ctx, fmt.Sprint("close/", number), ""))
	}
	watch := must(plain(client).Watch(ctx, fulcrum.WatchOptions{Key: "close"}))
	watched := inBackground(func() error { return errOf(nextEvent(watch)) })

	check(client.Close())
	equal(t, hasKeys("close/", 0)(), true)
	equal(t, fails(t, watched(), fulcrum.ErrInvalid).Code, "CLOSED")
	equal(t, fails(t, errOf(plain(client).Get(ctx, "close")), fulcrum.ErrInvalid).Code, "CLOSED")
}

func TestTheFixtureStartsItsOwnCluster(t *testing.T) {
	t.Parallel()
	client := fulcrumtest.New(t, "--nodes", "1")
	err := errOf(plain(client).Get(within(t, patience), "k"))
	equal(t, fails(t, err, fulcrum.ErrInvalid).Code, "UNKNOWN_KEYSPACE")
}

func TestTheCodeOfTheReadmeIsThatOfTheExamples(t *testing.T) {
	compact := func(text string) string { return strings.Join(strings.Fields(text), " ") }
	examples := compact(string(must(os.ReadFile("example_test.go"))))
	blocks := strings.Split(string(must(os.ReadFile("README.md"))), "```go\n")[1:]
	equal(t, len(blocks) > 0, true)
	for _, block := range blocks {
		if code, _, _ := strings.Cut(block, "```"); !strings.Contains(examples, compact(code)) {
			t.Errorf("example_test.go lacks this code:\n%s", code)
		}
	}
}

func TestEachKeyOfABatchHasItsOwnCondition(t *testing.T) {
	t.Parallel()
	keys := plain(db)
	a, b := must(keys.Put(ctx, "each/a", "old")), must(keys.Put(ctx, "each/b", "old"))
	values := map[string]string{"each/a": "new", "each/b": "new", "each/c": "new"}
	for _, wrong := range []map[string]fulcrum.WriteOption{{"other": fulcrum.IfAbsent()}, {"each/a": fulcrum.Blind()}} {
		fails(t, keys.PutMany(ctx, values, fulcrum.Conditions(wrong)), fulcrum.ErrInvalid)
	}

	conditions := fulcrum.Conditions(map[string]fulcrum.WriteOption{
		"each/a": fulcrum.IfVersion(a.Version), "each/b": fulcrum.IfAbsent(),
	})
	failures := fails(t, keys.PutMany(ctx, values, conditions), fulcrum.ErrIncomplete).Failures
	equal(t, len(failures), 1)
	equal(t, fails(t, failures["each/b"], fulcrum.ErrConditionFailed).CurrentVersion, b.Version)
	for key, value := range map[string]string{"each/a": "new", "each/b": "old", "each/c": "new"} {
		equal(t, must(keys.Get(ctx, key)).Value, value)
	}
}
