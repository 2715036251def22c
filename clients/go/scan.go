package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"
	"strings"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

// Range selects keys. Each field narrows it, so the zero value is the whole keyspace.
type Range struct {
	// Prefix needs only one shard group if it contains a whole partition key.
	Prefix string
	// Start is the first key, and End is the first key after the range. Both are whole keys, and a call rejects one
	// outside the prefix.
	Start, End string
	// After continues a scan or count after this key, in the direction of the scan. It never widens the range.
	After string

	// Limit is the maximum number of keys of a scan or count. 0 means no limit.
	Limit int
	// Reverse makes a scan return the keys in descending order.
	Reverse bool
	// KeysOnly makes a scan leave each Value zero.
	KeysOnly bool
}

// resolve checks the range, and replaces After with a bound.
func (r *Range) resolve() error {
	if r.Limit < 0 {
		return invalid("Range.Limit is %d; use a positive number, or 0 for no limit", r.Limit)
	}
	if r.After == "" {
		return nil
	}
	if !strings.HasPrefix(r.After, r.Prefix) {
		return invalid("Range.After is %q, which lies outside the prefix %q; pass the Key of an entry", r.After, r.Prefix)
	}

	// A key beyond the range leaves it empty.
	upToEnd := func(bound string) string { return min(bound, cmp.Or(r.End, bound)) }
	if r.Reverse {
		r.End = upToEnd(max(r.After, r.Start))
	} else {
		r.Start = max(upToEnd(r.After+"\x00"), r.Start)
	}
	r.After = ""
	return nil
}

func decodeRow[V any](codec Codec[V], keys Range, key string, value *pb.Value) (Entry[V], error) {
	if keys.KeysOnly {
		return entryWithoutValue[V](key, value), nil
	}
	return codec.decode(key, value)
}

// Scan yields the keys of a range in order, with one entry per sibling. At [Linearizable], it shows no part of a
// transaction, or fails with [ErrInvalid] and the code NOT_WHOLE. It continues at another router after a failure. The
// client's timeout applies to each page. After [ErrCodec], the loop can continue with the next key. Any other error is
// the last item.
func (k *Keyspace[V]) Scan(ctx context.Context, keys Range, options ...ReadOption) iter.Seq2[Entry[V], error] {
	return func(yield func(Entry[V], error) bool) {
		keys := keys
		if err := keys.resolve(); err != nil {
			yield(Entry[V]{}, err)
			return
		}

		// A scan that ends early covers its range only through its last row.
		covered, all := noteRange(ctx, nil, k.name), spanOf(keys)
		count, isAbandoned := 0, false
		err := k.scan(ctx, keys, options, false, func(page *scanPage, snapshot *readSnapshot) bool {
			for key, values := range page.rows {
				snapshot.keep()
				k.contexts.take(key)
				count++
				if covered != nil {
					covered.set(all.through(key, keys.Reverse))
				}
				for _, value := range values {
					if isAbandoned = !yield(decodeRow(k.codec, keys, string(key), value)); isAbandoned {
						return false
					}
				}
			}
			return true
		})
		if err != nil {
			yield(Entry[V]{}, err)
		} else if !isAbandoned && (keys.Limit == 0 || count < keys.Limit) {
			covered.set(all)
		}
	}
}

// Count returns the number of keys that [Keyspace.Scan] would yield.
func (k *Keyspace[V]) Count(ctx context.Context, keys Range, options ...ReadOption) (int, error) {
	if err := keys.resolve(); err != nil {
		return 0, err
	}
	noteRange(ctx, nil, k.name).set(spanOf(keys))

	count := 0
	err := k.scan(ctx, keys, options, true, func(page *scanPage, _ *readSnapshot) bool {
		count += int(page.Count)
		return true
	})
	return count, err
}

// scan passes the pages of a resolved range to consume, until that returns false. A consumer that can be slow
// must keep the snapshot.
func (q requests) scan(
	ctx context.Context, keys Range, given []ReadOption, countOnly bool, consume func(*scanPage, *readSnapshot) bool,
) error {
	options, err := q.readOptions(given)
	if err != nil {
		return err
	}
	request := &pb.ScanRequest{
		Keyspace: q.name, Prefix: []byte(keys.Prefix), Start: []byte(keys.Start), End: []byte(keys.End),
		Limit: uint64(keys.Limit), Reverse: keys.Reverse, KeysOnly: keys.KeysOnly, CountOnly: countOnly, Options: options,
	}

	// Most scans have one page, for which the pipeline is cheaper than a stream.
	firstCtx, cancel := q.client.limit(ctx)
	h := newHistory()
	answer, err := q.call(firstCtx, h, &retries{}, &pb.PipelineOp{Op: &pb.PipelineOp_Scan{Scan: request}})
	cancel()
	if err != nil {
		return err
	}
	page := &scanPage{ScanPage: answer.GetScan()}
	if page.ScanPage == nil {
		return malformedResponse()
	}

	pages := resumable{lifetime: context.WithoutCancel(ctx), method: "Kv/Scan", request: request, history: h}
	defer pages.close()
	snapshot := &readSnapshot{client: q.client}
	defer snapshot.end()

	// The application can pause for any time, and a router of 0.2.0 keeps a cut only for an open stream.
	var heldBack *scanPage
	for holdsBack := len(page.Snapshot) == 0 && slices.ContainsFunc(page.Receipts, mayBeOfCut); ; holdsBack = false {
		snapshot.observe(page.Snapshot)
		isLast := len(page.ResumeToken) == 0 || (keys.Limit > 0 && page.Count >= request.Limit)
		if isLast {
			snapshot.end()
		}
		snapshot.keep()

		q.observe(ctx, page.Receipts...)
		if heldBack != nil && !consume(heldBack, snapshot) {
			return nil
		}
		heldBack = nil

		if holdsBack && !isLast {
			heldBack = page
		} else if !consume(page, snapshot) || isLast {
			return nil
		}

		// A resumed scan asks only for the remaining rows.
		request.ResumeToken = page.ResumeToken
		if keys.Limit > 0 {
			request.Limit -= page.Count
		}
		page = &scanPage{encoded: page.encoded}
		if err := q.nextPage(ctx, &pages, &retries{}, page); err != nil {
			return err
		}
	}
}

// mayBeOfCut tests for the basis that routers give to each receipt of a cut. Other reads can have it too.
func mayBeOfCut(receipt *Receipt) bool {
	return receipt.Whole && receipt.Basis == pb.StalenessBasis_STALENESS_BASIS_CONFIRMING_ROUND
}

func (q requests) nextPage(ctx context.Context, pages *resumable, r *retries, page proto.Message) error {
	ctx, cancel := q.client.limit(ctx)
	defer cancel()
	pages.history.begunAt = time.Now()
	err := pages.next(ctx, q.client, r, page)
	q.session.forgetIfLost(err)
	return err
}

// Deleted is the result of a range delete. The counts lack a page whose response was lost.
type Deleted struct {
	Deleted int
	// Skipped counts the keys that stay, because they were written during the call.
	Skipped int
}

// DeleteRange deletes the keys of a range page by page, not atomically. The client's timeout applies to each page.
// After [ErrUnknownOutcome], some keys may remain: repeat the call. Except in leaderless keyspaces, it spares what is
// written after its first page. A repeated call does not.
//
// The range needs a Prefix, or both Start and End, or all three. Any other range fails with [ErrInvalid], because a
// variable that is empty by mistake would widen it.
func (k *Keyspace[V]) DeleteRange(ctx context.Context, keys Range) (Deleted, error) {
	if keys != (Range{Prefix: keys.Prefix, Start: keys.Start, End: keys.End}) {
		return Deleted{}, invalid("DeleteRange takes only Prefix, Start and End")
	}
	if keys == (Range{}) || (keys.Start == "") != (keys.End == "") {
		const advice = "set Prefix, or both Start and End, where Start can be the prefix itself; " +
			"for an open range, call DeleteFrom, DeleteBefore or DeleteAll"
		return Deleted{}, invalid("the range has an empty prefix or bound; nothing was deleted; " + advice)
	}
	request := &pb.DeleteRangeRequest{Prefix: []byte(keys.Prefix), Start: []byte(keys.Start), End: []byte(keys.End)}
	return k.deleteRange(ctx, request)
}

// DeleteFrom deletes start and all keys after it. It works and fails like [Keyspace.DeleteRange].
func (k *Keyspace[V]) DeleteFrom(ctx context.Context, start string) (Deleted, error) {
	if start == "" {
		return Deleted{}, invalid("the start is empty; nothing was deleted; call DeleteAll to delete every key")
	}
	return k.deleteRange(ctx, &pb.DeleteRangeRequest{Start: []byte(start)})
}

// DeleteBefore deletes all keys before end. It works and fails like [Keyspace.DeleteRange].
func (k *Keyspace[V]) DeleteBefore(ctx context.Context, end string) (Deleted, error) {
	if end == "" {
		return Deleted{}, invalid("the end is empty; nothing was deleted; call DeleteAll to delete every key")
	}
	return k.deleteRange(ctx, &pb.DeleteRangeRequest{End: []byte(end)})
}

// DeleteAll deletes every key of the keyspace. It works and fails like [Keyspace.DeleteRange].
func (k *Keyspace[V]) DeleteAll(ctx context.Context) (Deleted, error) {
	return k.deleteRange(ctx, &pb.DeleteRangeRequest{All: true})
}

func (q requests) deleteRange(ctx context.Context, request *pb.DeleteRangeRequest) (total Deleted, _ error) {
	if err := checkOutsideTransaction(ctx); err != nil {
		return total, err
	}
	request.Keyspace, request.Session = q.name, q.session.token()
	pages := resumable{lifetime: context.WithoutCancel(ctx), method: "Kv/DeleteRange", request: request}
	pages.history = newHistory()
	defer pages.close()

	keys := Range{Prefix: string(request.Prefix), Start: string(request.Start), End: string(request.End)}
	for {
		page := &pb.DeleteRangeProgress{}
		err := q.nextPage(ctx, &pages, &retries{mayRepeat: always}, page)
		q.noteRangeWrite(keys, err)
		// A page that counts 0 keys can be the retry of one whose response was lost.
		if errors.Is(err, ErrInvalid) && len(request.ResumeToken) == 0 {
			return total, err
		}
		if err != nil {
			// The page that failed can have deleted some of its keys.
			const format = "the range delete stopped after at least %d keys (%s); repeat it"
			return total, unknownOutcome(format, total.Deleted, summary(asError(err))).causedBy(asError(err).cause)
		}

		q.observe(ctx, page.Receipts...)
		total.Deleted += int(page.Deleted)
		total.Skipped += int(page.Skipped)
		if len(page.ResumeToken) == 0 {
			return total, nil
		}
		request.ResumeToken = page.ResumeToken
	}
}
