package fulcrum

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

const (
	mirrorEntryOverhead = 100
	mirrorPendingMax    = 100_000
	// Routers hold a call for at most 750 ms.
	mirrorCallTimeout  = 3 * time.Second
	mirrorFirstPause   = 100 * time.Millisecond
	mirrorLongestPause = 2 * time.Second
	failuresOfOutage   = 2
	// After a response with more rows, sorting all keys again is cheaper than moving them for each row.
	reorderedRowsMax = 256
	// unproven is the age of keys that the copy must not serve.
	unproven time.Duration = math.MaxInt64
	// ownWrite stands for the unknown version of a write.
	ownWrite uint64 = math.MaxUint64
)

// mirrorCopy has the rows of a mirror and the proof of their age. internals/mirror.md describes the algorithm.
type mirrorCopy struct {
	*keyspace
	options  MirrorOptions
	keys     span
	lifetime context.Context
	end      context.CancelFunc
	// The reads that no request has reported yet.
	hits, lowered, misses atomic.Uint64
	// receipt is shared by the reads whose ages round up to the same millisecond.
	receipt atomic.Pointer[Receipt]
	// sorting guards sorted among the holders of the read lock.
	sorting sync.Mutex

	mu    sync.RWMutex
	rows  map[string]storedRow
	bytes int
	// sorted has the keys of rows in order, or is nil. Only scans need it.
	sorted []string
	// last is the last response, without its rows.
	last  *pb.MirrorResponse
	token []byte
	proof *proof
	// The copy has all that this client wrote or read before clearedAt.
	clearedAt time.Time
	// pending has the keys that this client has written, or of which it has seen a version that the copy may lack.
	pending map[string]pendingKey
	// barrierAt is like the time in pending, for all keys.
	barrierAt time.Time
	// isComplete is set if the copy has a proof, and has passed the barrier.
	isComplete bool
	// isOutage is set while the reads that may be lowered skip the router.
	isOutage bool
	isClosed bool
}

// storedRow has a string, which no caller can change. The version 0 means that the key has no value.
type storedRow struct {
	value                string
	version, expiresAtMs uint64
}

func (r storedRow) size(key string) int {
	if r.version == 0 {
		return 0
	}
	return len(key) + len(r.value) + mirrorEntryOverhead
}

type pendingKey struct {
	at      time.Time
	version uint64
}

// proof states that the copy has every write that was acknowledged until proven after the client sent a request.
type proof struct {
	sentAt time.Time
	// sentAtWall is in nanoseconds since the Unix epoch.
	sentAtWall int64
	proven     time.Duration
}

// age allows for a drift of 1 %. The wall clock covers a suspend that stops the monotonic clock.
func (p *proof) age(now time.Time) time.Duration {
	elapsed := max(now.Sub(p.sentAt), time.Duration(now.UnixNano()-p.sentAtWall))
	return max(elapsed+elapsed/100-p.proven, 0)
}

// isRejection reports whether a router has rejected the request itself, for example its token.
func isRejection(err error) bool {
	return asError(err).details.GetAction() == pb.ErrorAction_ERROR_ACTION_FIX_REQUEST
}

// load returns at the first proof. The client's timeout applies to each response with rows.
func (c *mirrorCopy) load(ctx context.Context) error {
	for progressAt := time.Now(); c.proof == nil; {
		if _, hasDeadline := ctx.Deadline(); !hasDeadline && time.Since(progressAt) > c.client.timeout {
			return interrupted(ctx)
		}
		limited, cancel := c.client.limit(ctx)
		hasRows, err := c.poll(limited)
		cancel()

		switch {
		case err != nil && strings.Contains(err.Error(), "gRPC status Unimplemented"):
			return invalid("the router does not serve mirrors; upgrade the cluster to 0.3.0")
		case err != nil:
			return err
		case c.bytes > c.options.MaxBytes:
			const format = "the prefix has more than MaxBytes (%d); mirror a smaller prefix, or raise MaxBytes"
			return invalid(format, c.options.MaxBytes)
		case hasRows:
			progressAt = time.Now()
		}
	}
	return nil
}

// follow keeps the copy up to date, and frees it at the end. Only load and follow change the token, proof and rows.
func (c *mirrorCopy) follow() {
	defer c.free()
	for failures := 0; c.lifetime.Err() == nil; {
		timeout := mirrorCallTimeout
		if c.proof == nil {
			timeout = c.client.timeout
		}
		ctx, cancel := context.WithTimeout(c.lifetime, timeout)
		_, err := c.poll(ctx)
		cancel()

		if c.bytes > c.options.MaxBytes {
			const message = "fulcrum: a mirror has outgrown MaxBytes; its reads now go to a router; " +
				"raise the limit, or mirror a smaller prefix"
			slog.Warn(message, "keyspace", c.name, "prefix", c.options.Prefix, "max_bytes", c.options.MaxBytes)
			return
		}
		if err == nil {
			failures = 0
			continue
		}

		failures++
		c.locked(func() {
			c.isOutage = c.isOutage || failures >= failuresOfOutage
			if isRejection(err) {
				c.drop()
			}
		})
		// The pause is random, so that the mirrors of many processes do not reload together.
		sleep(c.lifetime, rand.N(min(mirrorFirstPause<<min(failures, 10), mirrorLongestPause)))
	}
}

// poll makes one call, and applies its response.
func (c *mirrorCopy) poll(ctx context.Context) (hasRows bool, _ error) {
	sentAt := c.client.now()
	request := &pb.MirrorRequest{
		Keyspace: c.name, Prefix: []byte(c.options.Prefix), MaxStaleMs: uint64(c.options.MaxStale.Milliseconds()),
		Token: c.token, Hits: c.hits.Load(), Lowered: c.lowered.Load(), Misses: c.misses.Load(),
	}
	response := &pb.MirrorResponse{}
	if err := c.client.unary(ctx, &retries{}, "Kv/Mirror", request, response); err != nil {
		return false, err
	}
	if response.Receipt == nil || response.Fallback == nil {
		return false, malformedResponse()
	}
	c.hits.Add(-request.Hits)
	c.lowered.Add(-request.Lowered)
	c.misses.Add(-request.Misses)

	hasRows = len(response.Rows) > 0
	c.locked(func() {
		if len(c.token) == 0 {
			c.clearUntil(sentAt)
		}
		c.apply(response.Rows)
		response.Rows = nil
		c.last, c.token, c.isOutage = response, response.Token, false
		c.receipt.Store(nil)
		if response.ProvenUs != nil {
			c.prove(&proof{sentAt, sentAt.UnixNano(), time.Duration(*response.ProvenUs) * time.Microsecond})
		}
	})
	return hasRows, nil
}

// locked changes the state.
func (c *mirrorCopy) locked(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
	c.isComplete = c.proof != nil && c.barrierAt.Before(c.clearedAt)
}

func (c *mirrorCopy) apply(rows []*pb.ScanPage_Row) {
	if len(rows) > reorderedRowsMax {
		c.sorted = nil
	}
	for _, each := range rows {
		key, value := string(each.Key), each.Value
		old, existed := c.rows[key]
		row := storedRow{string(value.GetValue()), value.GetVersion(), value.GetExpiresAtMs()}
		c.bytes += row.size(key) - old.size(key)
		if value == nil {
			delete(c.rows, key)
		} else {
			c.rows[key] = row
		}

		if c.sorted == nil || existed == (value != nil) {
			continue
		}
		if position, _ := slices.BinarySearch(c.sorted, key); existed {
			c.sorted = slices.Delete(c.sorted, position, position+1)
		} else {
			c.sorted = slices.Insert(c.sorted, position, key)
		}
	}
}

func (c *mirrorCopy) prove(newest *proof) {
	if now := c.client.now(); c.proof == nil || newest.age(now) <= c.proof.age(now) {
		c.proof = newest
	}
	// A positive part does not count, because a suspend could make a later write look earlier.
	c.clearUntil(newest.sentAt.Add(min(newest.proven, 0)))
}

func (c *mirrorCopy) clearUntil(limit time.Time) {
	if limit.After(c.clearedAt) {
		c.clearedAt = limit
		maps.DeleteFunc(c.pending, func(_ string, key pendingKey) bool { return key.at.Before(limit) })
	}
}

func (c *mirrorCopy) drop() {
	c.rows, c.bytes, c.sorted, c.token, c.proof = map[string]storedRow{}, 0, nil, nil, nil
}

// free makes all reads go to a router, unless the mirror is closed.
func (c *mirrorCopy) free() {
	c.end()
	c.mirrors.Delete(c)
	c.locked(func() {
		c.drop()
		c.pending = nil
	})
}

// release closes the mirror.
func (c *mirrorCopy) release(context.Context) error {
	c.locked(func() { c.isClosed = true })
	c.end()
	c.client.leases.Delete(c)
	return nil
}

// keysIn returns the keys of a range in ascending order. The result is valid while the caller holds a lock.
func (c *mirrorCopy) keysIn(keys span) []string {
	c.sorting.Lock()
	defer c.sorting.Unlock()
	if c.sorted == nil {
		c.sorted = slices.Sorted(maps.Keys(c.rows))
	}
	first, _ := slices.BinarySearch(c.sorted, keys.start)
	last, _ := slices.BinarySearch(c.sorted, keys.end)
	return c.sorted[first:max(first, last)]
}

func (c *mirrorCopy) addPending(key string, version uint64) {
	if c.pending == nil {
		return
	}
	c.pending[key] = pendingKey{c.client.now(), version}
	if len(c.pending) > mirrorPendingMax {
		c.pending, c.barrierAt, c.isComplete = map[string]pendingKey{}, c.client.now(), false
	}
}

// noteRead sends the reads of a key to the router until the copy has the version that a router has returned.
func (c *mirrorCopy) noteRead(key string, seen storedRow, begunAt time.Time) {
	own := c.rows[key]
	pending, isPending := c.pending[key]
	isCovered := seen.version == own.version || (0 < seen.version && seen.version < own.version)
	// Versions can repeat after HISTORY_LOST, so the values must be equal too.
	isSame := seen.version > 0 && seen.version == own.version && seen.value == own.value

	switch {
	case c.isComplete && !isPending && isCovered:
	case c.isComplete && isSame && pending.at.Before(begunAt):
		delete(c.pending, key)
	case !isPending || pending.version != seen.version:
		// A repeated version does not renew the entry, because a hot key would never return to memory.
		c.addPending(key, seen.version)
	}
}

// noteRangeRead is like noteRead, for all keys of a range.
func (c *mirrorCopy) noteRangeRead(keys span, rows []mirrorRow, begunAt time.Time) {
	seen := map[string]storedRow{}
	for _, key := range slices.AppendSeq(slices.Clone(c.keysIn(keys)), maps.Keys(c.pending)) {
		if keys.contains(key) {
			seen[key] = storedRow{}
		}
	}
	for _, row := range rows {
		seen[row.key] = row.storedRow
	}
	for key, row := range seen {
		c.noteRead(key, row, begunAt)
	}
}

// mayBeApplied reports whether a request with this result may have changed data.
func mayBeApplied(err error) bool { return err == nil || !asError(err).NothingApplied() }

// noteWrite sends the reads of a key to the router until the mirrors have a write. Call it with the result of the
// request, before the caller continues. A write that certainly was not applied would make its key fail during an
// outage. A renewal never reaches a mirror. An append whose key is unknown stands for its whole prefix.
func (k *keyspace) noteWrite(write *pb.Write, appended string, err error) {
	if write.GetAppend() != nil && appended == "" {
		k.noteRangeWrite(Range{Prefix: string(write.Key)}, err)
		return
	}
	for each := range k.mirrors.Range {
		key := cmp.Or(appended, string(write.Key))
		if c := each.(*mirrorCopy); c.keys.contains(key) && write.GetRenew() == nil && mayBeApplied(err) {
			c.locked(func() { c.addPending(key, ownWrite) })
		}
	}
}

// noteRangeWrite is like noteWrite. It affects all keys of each mirror that overlaps the range.
func (k *keyspace) noteRangeWrite(keys Range, err error) {
	for each := range k.mirrors.Range {
		if c := each.(*mirrorCopy); !c.keys.overlap(spanOf(keys)).isEmpty() && mayBeApplied(err) {
			c.locked(func() { c.barrierAt = c.client.now() })
		}
	}
}

// noteCommit is like noteWrite, for a transaction. Its appends come first, so their keys have the same indexes.
func (c *Client) noteCommit(commit *pb.CommitRequest, appendedKeys []string, err error) {
	keys := make([]string, len(commit.Writes))
	copy(keys, appendedKeys)
	for index, each := range commit.Writes {
		if state, ok := c.keyspaces.Load(each.Keyspace); ok {
			state.(*keyspace).noteWrite(each.Write, keys[index], err)
		}
	}
}
