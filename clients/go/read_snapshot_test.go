package fulcrum_test

// The package renews the snapshot of a long read while the application reads, and ends it afterwards.

import (
	"slices"
	"strings"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
)

const (
	firstOfThreeRows = `scan {rows {key: "a" value {}} rows {key: "b" value {}} rows {key: "c" value {}} count: 3 ` +
		`resume_token: "1" snapshot: "S" receipts {whole: true basis: STALENESS_BASIS_CONFIRMING_ROUND}}`
	lastRow = `rows {key: "d" value {}} count: 1`
)

func (s *scriptedRouters) callsOfSnapshots() (calls string) {
	s.locked(func() { calls = strings.Join(s.snapshotCalls, ", ") })
	return calls
}

func TestScanKeepsItsSnapshotWhileItIsReadAndEndsItAtTheLastPage(t *testing.T) {
	client, routers := scripted(t, firstOfThreeRows, lastRow)
	skip := client.SkipTime()
	expected := map[string]string{"a": "", "b": "", "c": "keep S", "d": "keep S, end S"}
	for entry, err := range plain(client).Scan(ctx, fulcrum.Range{}) {
		check(err)
		until(t, func() bool { return routers.callsOfSnapshots() == expected[entry.Key] })
		// The first page does not wait for a stream.
		equal(t, routers.states() == "none", entry.Key != "d")
		skip(31 * time.Second)
	}
	check(client.Close())
	equal(t, routers.callsOfSnapshots(), "keep S, end S")
}

func TestReadEndsItsSnapshotHoweverItEnds(t *testing.T) {
	first := wholeAnswer(itemsOf("0", 1024)+` snapshot: "S"`, "first")
	second := wholeAnswer(itemsOf("0", 1024)+` snapshot: "T"`, "second")
	last := wholeAnswer(itemsOf("0", 1), "")
	busy := wholeAnswer("items {"+replyBusy+"}", "")
	getMany := func(k *fulcrum.Keyspace[string]) error { return errOf(k.GetMany(ctx, numbered("", 1025))) }
	count := func(limit int) func(*fulcrum.Keyspace[string]) error {
		return func(k *fulcrum.Keyspace[string]) error { return errOf(k.Count(ctx, fulcrum.Range{Limit: limit})) }
	}
	leave := func(k *fulcrum.Keyspace[string]) error {
		for _, err := range k.Scan(ctx, fulcrum.Range{}) {
			return err
		}
		return nil
	}

	for name, each := range map[string]struct {
		read   func(*fulcrum.Keyspace[string]) error
		script []string
		fails  bool
		ended  []string
	}{
		"left scan":       {leave, []string{firstOfThreeRows}, false, []string{"end S"}},
		"limit":           {count(3), []string{firstOfThreeRows}, false, []string{"end S"}},
		"count":           {count(0), []string{firstOfThreeRows, replyBusy, lastRow}, false, []string{"end S"}},
		"short scan":      {count(0), []string{"scan {}"}, false, nil},
		"batch":           {getMany, []string{first, last}, false, []string{"end S"}},
		"failed batch":    {getMany, []string{first, replyInvalid}, true, []string{"end S"}},
		"restarted batch": {getMany, []string{first, busy, second, last}, false, []string{"end S", "end T"}},
	} {
		t.Run(name, func(t *testing.T) {
			client, routers := scripted(t, each.script...)
			equal(t, each.read(plain(client)) != nil, each.fails)
			check(client.Close())
			routers.locked(func() { equal(t, slices.Sorted(slices.Values(routers.snapshotCalls)), each.ended) })
		})
	}
}
