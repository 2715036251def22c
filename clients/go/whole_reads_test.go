package fulcrum_test

// Batches of several requests show no part of a transaction.

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"fulcrum.example/fulcrum"
)

const itemTooLarge = `items {error {code: "INVALID" action: ERROR_ACTION_FIX_REQUEST}}`

func numbered(prefix string, count int) (keys []string) {
	for number := range count {
		keys = append(keys, fmt.Sprint(prefix, number))
	}
	return keys
}

func sumOf(entries []*fulcrum.Entry[string]) (sum int) {
	for _, entry := range entries {
		if entry != nil {
			sum += must(strconv.Atoi(entry.Value))
		}
	}
	return sum
}

func TestBatchIsWholeBesideTransfers(t *testing.T) {
	bank := plain(db)
	must(bank.Put(ctx, "whole/large", strings.Repeat("v", 1<<20)))

	for name, between := range map[string][]string{
		"3,000 keys": slices.Repeat([]string{"whole/absent"}, 2980),
		"18 MiB":     slices.Repeat([]string{"whole/large"}, 18),
	} {
		t.Run(name, func(t *testing.T) {
			givers, takers := numbered("whole/"+name+"/giver/", 10), numbered("whole/"+name+"/taker/", 10)
			var isOver atomic.Bool
			transfers := inBackground(func() (err error) {
				defer isOver.Store(true)
				for err == nil && !isOver.Load() {
					err = db.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error {
						check(bank.In(tx).Increment(givers[rand.N(10)], -1))
						return bank.In(tx).Increment(takers[rand.N(10)], 1)
					})
				}
				return err
			})
			defer func() {
				isOver.Store(true)
				check(transfers())
			}()

			reading := fulcrum.WithReceipts(ctx, func(receipt *fulcrum.Receipt) { equal(t, receipt.Whole, true) })
			for moved := map[int]bool{}; len(moved) < 6 && !isOver.Load(); {
				entries := must(bank.GetMany(reading, slices.Concat(givers, between, takers)))
				taken := sumOf(entries[len(entries)-10:])
				equal(t, sumOf(entries[:10]), -taken)
				moved[taken] = true
			}
		})
	}
}

func wholeAnswer(items, moment string) string {
	return fmt.Sprintf("batch_get {%s moment: %q receipts {whole: true}}", items, moment)
}

func itemsOf(value string, count int) string {
	return strings.Repeat(fmt.Sprintf("items {value {value: %q}}", value), count)
}

func TestWholeBatchKeepsItsMomentAndStartsAgainAfterAFailedKey(t *testing.T) {
	client, routers := scripted(t,
		wholeAnswer(itemsOf("0", 1024), "first"),
		wholeAnswer("items {"+replyBusy+"}", ""),
		wholeAnswer(itemsOf("1", 1023)+itemTooLarge, "second"),
		wholeAnswer(itemsOf("1", 1), ""),
		wholeAnswer(itemsOf("1", 1), ""),
	)
	equal(t, sumOf(must(plain(client).GetMany(ctx, numbered("", 1025)))), 1025)

	var requests []string
	routers.locked(func() {
		for _, batch := range routers.batches {
			requests = append(requests, fmt.Sprintf("%d %t %s", len(batch.Keys), batch.HasMore, batch.Moment))
		}
	})
	equal(t, requests, []string{"1024 true ", "1 false first", "1024 true ", "1 true second", "1 false second"})
}

func TestBatchEndsIfItMakesNoProgress(t *testing.T) {
	client, _ := scripted(t, wholeAnswer("items {}"+itemTooLarge, "first"), wholeAnswer(itemTooLarge, ""))
	fails(t, errOf(plain(client).GetMany(ctx, []string{"1", "2"})), fulcrum.ErrInvalid)
}

func TestBatchThatLosesItsMomentStartsAgainOnceAndThenNamesTheOption(t *testing.T) {
	first := wholeAnswer(itemsOf("0", 1024), "first")
	const lost = "error {code: 'NOT_WHOLE' action: ERROR_ACTION_FIX_REQUEST message: 'use `allow_torn`'}"
	client, routers := scripted(t, first, lost, first, lost)
	failure := fails(t, errOf(plain(client).GetMany(ctx, numbered("", 1025))), fulcrum.ErrInvalid)
	equal(t, failure.Error(), "fulcrum: use AllowTorn()")
	routers.locked(func() { equal(t, len(routers.batches[2].Moment), 0) })
}

func TestAStreamKeepsTheCutWhileTheApplicationHasTheFirstPage(t *testing.T) {
	for basis, want := range map[string][]string{
		"CONFIRMING_ROUND": {"a: none ANSWERED", "b: none ANSWERED"},
		"LEASE":            {"a: none", "b: none ANSWERED"},
	} {
		const first = `scan {rows {key: "a" value {}} resume_token: "1" receipts {whole: true basis: STALENESS_BASIS_%s}}`
		client, routers := scripted(t, fmt.Sprintf(first, basis), `rows {key: "b" value {}}`)
		var seen []string
		for entry, err := range plain(client).Scan(ctx, fulcrum.Range{}) {
			check(err)
			seen = append(seen, entry.Key+": "+routers.states())
		}
		equal(t, seen, want)
	}
}
