package fulcrum_test

import (
	"slices"
	"strings"
	"testing"

	"fulcrum.example/fulcrum"
)

const (
	gotLeaderless = `get {value {} context: "known" receipt {mode: MODE_LEADERLESS achieved {session {}}}}`
	itemStored    = `items {outcome {stored {context: "next" siblings: 1}}}`
)

func TestALeaderlessBatchReadsOnlyUnknownContextsAndIsOneWrite(t *testing.T) {
	written := "batch_write {" + strings.Repeat(itemStored, 3) + "}"
	client, routers := scripted(t, gotLeaderless, "batch_get {items {} items {}}", written, written)
	must(plain(client).Get(ctx, "a"))
	for range 2 {
		check(plain(client).PutMany(ctx, map[string]string{"a": "", "b": "", "c": ""}))
	}
	routers.locked(func() { equal(t, []int{len(routers.arrivals), len(routers.batches[0].Keys)}, []int{4, 2}) })
}

func TestALeaderlessBatchSendsAWriteAloneAfterItsReadOrItsItemHasFailed(t *testing.T) {
	const stored = `write {outcome {stored {}} receipt {mode: MODE_LEADERLESS}}`
	const unknown = "batch_write {items {" + replyUnknown + "}}"
	const busy = "batch_write {items {" + replyBusy + "}}"
	const read = "batch_get {items {}}"
	client, routers := scripted(t, gotLeaderless, busy, stored,
		"batch_get {items {"+replyBusy+"}}", gotLeaderless, stored,
		read, unknown)
	must(plain(client).Get(ctx, "a"))
	check(plain(client).PutMany(ctx, map[string]string{"a": ""}))
	check(plain(client).PutMany(ctx, map[string]string{"b": ""}))
	failure := fails(t, plain(client).PutMany(ctx, map[string]string{"c": ""}), fulcrum.ErrIncomplete)
	fails(t, failure.Failures["c"], fulcrum.ErrUnknownOutcome)
	routers.locked(func() { equal(t, len(routers.arrivals), 8) })
}

func TestALeaderlessBatchAsksAgainForTheContextsOfValuesThatDidNotFit(t *testing.T) {
	const omitted = `items {error {code: "INVALID" action: ERROR_ACTION_FIX_REQUEST}}`
	client, routers := scripted(t, gotLeaderless, "batch_get {items {} "+omitted+omitted+"}",
		"batch_get {items {} items {}}", "batch_write {"+strings.Repeat(itemStored, 3)+"}")
	must(plain(client).Get(ctx, "other"))
	check(plain(client).PutMany(ctx, map[string]string{"a": "", "b": "", "c": ""}))
	routers.locked(func() { equal(t, []int{len(routers.arrivals), len(routers.batches[1].Keys)}, []int{4, 2}) })
}

func TestALeaderlessDeleteReadsItsContextFromAQuorumAndAcceptsNoWeakerLevel(t *testing.T) {
	client, routers := scripted(t, gotLeaderless, "batch_get {items {}}", "batch_write {"+itemStored+"}")
	must(plain(client).Get(ctx, "a"))
	check(plain(client).DeleteMany(ctx, []string{"a"}))
	routers.locked(func() {
		options := routers.batches[0].Options
		equal(t, []any{options.Consistency.GetSession() != nil, len(options.Acceptable)}, []any{true, 0})
	})
}

func TestALeaderlessBatchReplacesOnlyWhatTheClientHasRead(t *testing.T) {
	t.Parallel()
	spec := &fulcrum.KeyspaceSpec{Mode: new("leaderless"), Groups: new(uint32(1))}
	mine := fulcrum.Typed(must(db.CreateKeyspace(ctx, "batch-contexts", spec)), fulcrum.Text)
	theirs := fulcrum.Typed(connect(t, fulcrum.Config{}).Keyspace("batch-contexts"), fulcrum.Text)
	valuesOf := func(key string) (values []string) {
		for entry, err := range mine.Scan(ctx, fulcrum.Range{Prefix: key}) {
			check(err)
			values = append(values, entry.Value)
		}
		slices.Sort(values)
		return values
	}

	must(mine.Put(ctx, "read", "old"))
	check(theirs.PutMany(ctx, map[string]string{"read": "theirs", "unread": "theirs"}))
	check(mine.PutMany(ctx, map[string]string{"read": "mine", "unread": "mine"}))
	equal(t, valuesOf("read"), []string{"mine", "theirs"})
	equal(t, valuesOf("unread"), []string{"mine"})

	err := mine.PutMany(ctx, map[string]string{"large": strings.Repeat("v", 1<<20+1), "read": "last"})
	equal(t, len(fails(t, err, fulcrum.ErrIncomplete).Failures), 1)
	equal(t, valuesOf("read"), []string{"last"})
}

func TestALeaderlessBatchDoesNotDropACondition(t *testing.T) {
	t.Parallel()
	spec := &fulcrum.KeyspaceSpec{Mode: new("leaderless"), Groups: new(uint32(1))}
	keys := must(db.CreateKeyspace(ctx, "no-conditions", spec))
	conditions := fulcrum.Conditions(map[string]fulcrum.WriteOption{"a": fulcrum.IfExists()})
	equal(t, fails(t, keys.PutMany(ctx, map[string][]byte{"a": nil}, conditions), fulcrum.ErrInvalid).Code, "NOT_IN_MODE")
}
