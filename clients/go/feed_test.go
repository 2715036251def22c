package fulcrum_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
)

func TestAppendsWithLostResponsesAreAppliedOnceAndReturnTheStoredKeys(t *testing.T) {
	t.Parallel()
	const prefix = "lost/{feed}/"
	proxy, client := proxied(t)
	feed, keys := plain(client), make([]string, 4)
	tx := must(client.Begin(ctx))
	check(feed.In(tx).Append(prefix, "3"))
	proxy.isMuted.Store(true)
	calls := []func() error{
		inBackground(func() error { keys[0] = must(feed.Append(ctx, prefix, "0")).Key; return nil }),
		inBackground(func() error { copy(keys[1:], must(feed.AppendMany(ctx, prefix, []string{"1", "2"}))); return nil }),
		inBackground(func() error { return tx.Commit(ctx) }),
	}
	until(t, hasKeys(prefix, 4))
	proxy.cut()

	for _, wait := range calls {
		check(wait())
	}
	keys[3] = tx.AppendedKeys()[0]
	for index, key := range keys {
		equal(t, must(feed.Get(ctx, key)).Value, fmt.Sprint(index))
	}
	equal(t, hasKeys(prefix, 4)(), true)
}

func TestAMirrorShowsTheAppendsOfItsClient(t *testing.T) {
	t.Parallel()
	const prefix = "mirrored/{feed}/"
	feed := plain(connect(t, fulcrum.Config{}))
	mirror := must(feed.Mirror(ctx, fulcrum.MirrorOptions{Prefix: prefix, MaxStale: time.Minute}))
	defer mirror.Close()
	equal(t, must(mirror.Get(ctx, must(feed.Append(ctx, prefix, "own")).Key)).Value, "own")
}

func TestTheLookupOfACommitGivesTheKeysOfItsAppends(t *testing.T) {
	client, _ := scripted(t, replyExpired, "state: STATE_COMMITTED parts {} parts {first_appended: 7}")
	var last *fulcrum.Tx
	check(client.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error {
		last = tx
		check(plain(client).In(tx).Put("other", ""))
		check(plain(client).In(tx).Append(fulcrum.Key("a"), ""))
		return plain(client).In(tx).Append(fulcrum.Key("b"), "")
	}))
	equal(t, last.AppendedKeys(), []string{fulcrum.Key("a", 7), fulcrum.Key("b", 8)})
}

func TestAppendManyRepeatsARefusedBatchInOrderAndStopsAtAFailure(t *testing.T) {
	refused := func(count int) string { return "batch_write {" + strings.Repeat("items {"+replyBusy+"}", count) + "}" }
	client, _ := scripted(t, refused(4), refused(2), `write {outcome {appended {suffix: "1"}}}`, replyRejected)
	keys, err := plain(client).AppendMany(ctx, "feed/", []string{"a", "b", "c", "d"})
	equal(t, keys, []string{"feed/1", "", "", ""})
	failures := fails(t, err, fulcrum.ErrIncomplete).Failures
	equal(t, len(failures), 3)
	equal(t, fails(t, failures["1"], fulcrum.ErrInvalid).Code, "UNAUTHENTICATED")
	equal(t, fails(t, failures["3"], fulcrum.ErrUnavailable).Code, "CANCELLED")
}

func TestFollowStartsAgainAfterCompactedButNotAfterHistoryLost(t *testing.T) {
	stream := func(code string, keys ...string) string {
		rows := "position {}"
		for _, key := range keys {
			rows += fmt.Sprintf("current {key: %q value {value: %q}}", key, key[1:])
		}
		return "start {}\n" + rows + "\n" + code
	}
	client, routers := scripted(t,
		stream("OVERLOADED", "f2"), stream("COMPACTED", "f1 is no JSON", "f2", "f3"), stream("HISTORY_LOST", "f4"))
	var seen []any
	for entry, err := range fulcrum.Typed(plain(client), fulcrum.JSON[int]()).Follow(ctx, "f", "f1") {
		if err != nil {
			seen = append(seen, fails(t, err, fulcrum.ErrInvalid).Code)
		} else {
			seen = append(seen, entry.Value)
		}
	}
	equal(t, seen, []any{2, 3, 4, "HISTORY_LOST"})
	routers.locked(func() { equal(t, routers.watchStarts, []string{"f1", "", "f3"}) })
	failsWith(t, errOf(collect(plain(client).Follow(ctx, "f", "g"))), "outside the prefix")
}

// Example_jobQueue shows the retries and the dead letter of a job that fails.
func TestTheQueueWaitsForADelayAndForTheLeaseOfADeadWorker(t *testing.T) {
	t.Parallel()
	const wait = 100 * time.Millisecond
	ctx := within(t, patience)
	queue := Queue{db, fulcrum.Typed(plain(db), fulcrum.JSON[Job]())}
	submit := func(payload string, delay time.Duration) {
		check(db.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error { return queue.Submit(tx, payload, delay) }))
	}

	begunAt := time.Now()
	submit("fatal", wait)
	for attempt := 1; attempt <= jobAttempts; attempt++ {
		_, job, err := queue.claim(ctx, wait)
		equal(t, must(job, err), Job{Payload: "fatal", Attempts: attempt})
		equal(t, time.Since(begunAt) >= time.Duration(attempt)*wait, true)
	}

	// The worker moves the job to the dead letters, and then waits for a submit.
	handled := ""
	worker := inBackground(func() error {
		return queue.Work(ctx, func(payload string) error { handled = payload; return nil })
	})
	for dead, err := range plain(db).Follow(ctx, deadPrefix, "") {
		equal(t, must(dead, err).Value, `{"payload":"fatal","attempts":3,"error":"the lease expired"}`)
		break
	}
	submit("next", 0)
	check(worker())
	equal(t, []any{handled, hasKeys(jobsPrefix, 0)()}, []any{"next", true})
}
