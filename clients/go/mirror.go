package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"math"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

const defaultMirrorBytes = 64 << 20

// MirrorOptions are the settings of a [Mirror]. Durations are rounded down to milliseconds.
type MirrorOptions struct {
	// Prefix selects the keys. By default, the mirror has the whole keyspace.
	Prefix string
	// Each read has every write that was acknowledged MaxStale before it. It must be at least 1 s.
	MaxStale time.Duration
	// If no router can serve a read, the copy answers up to the age IfUnreachable, with Lowered in the receipt. By
	// default, such a read fails.
	IfUnreachable time.Duration
	// MaxBytes limits the copy, by default to 64 MiB. An entry counts with its key, its value and 100 bytes.
	MaxBytes int
}

// Mirror is a copy of a prefix in memory, which follows the cluster until it is closed or garbage collected. Its reads
// are [Bounded], show the client's own writes, and can show a part of a transaction. It is safe for concurrent use.
//
// A read that the copy cannot serve goes to a router. A key or bound outside the prefix, and a read after Close, fail
// with [ErrInvalid].
type Mirror[V any] struct {
	copy  *mirrorCopy
	codec Codec[V]
	// isText is set for the codec Text, whose values can share the strings of the copy.
	isText bool
	// view has the reads that the copy cannot serve. They have their own session, as those of a snapshot do.
	view *Keyspace[[]byte]
}

// Mirror loads a prefix into memory, and keeps it up to date. The context limits only this call. It fails with
// [ErrInvalid] in a leaderless keyspace, if an age is outside its limits, and if the prefix has more than MaxBytes.
func (k *Keyspace[V]) Mirror(ctx context.Context, options MirrorOptions) (*Mirror[V], error) {
	options.MaxStale = options.MaxStale.Truncate(time.Millisecond)
	options.IfUnreachable = min(cmp.Or(options.IfUnreachable, options.MaxStale), unproven-1).Truncate(time.Millisecond)
	options.MaxBytes = cmp.Or(options.MaxBytes, defaultMirrorBytes)
	if options.MaxStale < time.Second {
		return nil, invalid("MaxStale is %v; use at least time.Second", options.MaxStale)
	}
	if options.IfUnreachable < options.MaxStale {
		return nil, invalid("IfUnreachable is %v; use at least MaxStale, or omit it", options.IfUnreachable)
	}

	c := &mirrorCopy{keyspace: k.keyspace, options: options, keys: spanOf(Range{Prefix: options.Prefix})}
	c.rows, c.pending = map[string]storedRow{}, map[string]pendingKey{}
	c.lifetime, c.end = context.WithCancel(k.client.lifetime)
	k.mirrors.Store(c, nil)
	if err := c.load(ctx); err != nil {
		c.free()
		return nil, err
	}
	k.client.leases.Store(c, nil)
	go c.follow()

	view := &Keyspace[[]byte]{requests: requests{keyspace: k.keyspace, session: newSession(nil)}, codec: Bytes}
	isText := reflect.ValueOf(k.codec.Decode).Pointer() == reflect.ValueOf(Text.Decode).Pointer()
	mirror := &Mirror[V]{copy: c, codec: k.codec, isText: isText, view: view}
	runtime.AddCleanup(mirror, func(c *mirrorCopy) { _ = c.release(context.Background()) }, c)
	return mirror, nil
}

// Close stops following the cluster, and frees the copy. It always returns nil.
func (m *Mirror[V]) Close() error { return m.copy.release(context.Background()) }

// mirrorRow is a result from the copy or from a router.
type mirrorRow struct {
	key string
	storedRow
}

func rowOf(key string, entry *Entry[[]byte]) mirrorRow {
	if entry == nil {
		return mirrorRow{key: key}
	}
	return mirrorRow{key, storedRow{string(entry.Value), entry.Version, uint64(max(entry.ExpiresAt.UnixMilli(), 0))}}
}

// decode gives the codec bytes of its own, which it or the caller may change.
func (m *Mirror[V]) decode(row mirrorRow, entry *Entry[V]) error {
	entry.Key, entry.Version, entry.ExpiresAt = row.key, row.version, timeOf(row.expiresAtMs)
	if text, isString := any(&entry.Value).(*string); isString && m.isText && utf8.ValidString(row.value) {
		*text = row.value
		return nil
	}
	decoded, err := m.codec.decode(row.key, &pb.Value{Value: []byte(row.value)})
	entry.Value = decoded.Value
	return err
}

// Get returns the value of a key. It fails with [ErrNotFound] if the key has none. The entry has a receipt in both
// cases.
func (m *Mirror[V]) Get(ctx context.Context, key string) (entry Entry[V], err error) {
	c := m.copy
	if err := c.checkKeys(key); err != nil {
		return entry, err
	}
	noteKeys(ctx, nil, c.name, key)

	row := mirrorRow{key: key}
	entry.Receipt, err = c.read(ctx,
		func() bool { return c.hasPending(key) },
		func() { row.storedRow = c.rows[key] },
		func(ctx context.Context, options ReadOption, begunAt time.Time) (*Receipt, error) {
			found, err := m.view.Get(ctx, key, options)
			if err != nil && !errors.Is(err, ErrNotFound) {
				return nil, err
			}
			row = rowOf(key, &found)
			c.locked(func() { c.noteRead(key, row.storedRow, begunAt) })
			return found.Receipt, nil
		})
	runtime.KeepAlive(m)

	if err == nil && row.version == 0 {
		entry.Key, err = key, notFound(key)
	} else if err == nil {
		err = m.decode(row, &entry)
	}
	return entry, err
}

// GetMany reads any number of keys. The entries are in the order of the keys. A key without a value has a nil entry.
func (m *Mirror[V]) GetMany(ctx context.Context, keys []string) ([]*Entry[V], error) {
	c := m.copy
	if err := c.checkKeys(keys...); err != nil || len(keys) == 0 {
		return nil, err
	}
	noteKeys(ctx, nil, c.name, keys...)

	// A small batch stays on the stack.
	rows := slices.Grow(make([]mirrorRow, 0, 16), len(keys))[:len(keys)]
	_, err := c.read(ctx,
		func() bool { return slices.ContainsFunc(keys, c.hasPending) },
		func() {
			for index, key := range keys {
				rows[index] = mirrorRow{key, c.rows[key]}
			}
		},
		func(ctx context.Context, options ReadOption, begunAt time.Time) (*Receipt, error) {
			found, err := m.view.GetMany(ctx, keys, options)
			c.locked(func() {
				for index, entry := range found {
					rows[index] = rowOf(keys[index], entry)
					c.noteRead(keys[index], rows[index].storedRow, begunAt)
				}
			})
			return nil, err
		})
	runtime.KeepAlive(m)
	if err != nil {
		return nil, err
	}

	entries, results := make([]Entry[V], len(keys)), make([]*Entry[V], len(keys))
	for index, row := range rows {
		if row.version == 0 {
			continue
		}
		results[index] = &entries[index]
		if err := m.decode(row, results[index]); err != nil {
			return nil, err
		}
	}
	return results, nil
}

// Scan yields the keys of a range in order, as they are when the loop begins. The default prefix is that of the mirror.
// After [ErrCodec], the loop can continue with the next key. Any other error is the last item.
func (m *Mirror[V]) Scan(ctx context.Context, keys Range) iter.Seq2[Entry[V], error] {
	return func(yield func(Entry[V], error) bool) {
		keys := keys
		if err := m.copy.resolve(&keys); err != nil {
			yield(Entry[V]{}, err)
			return
		}
		// A prefix that has outgrown the copy may not fit into memory.
		if options := m.copy.fallbackIfOutgrown(); options != nil {
			Typed(m.view, m.codec).Scan(ctx, keys, options)(yield)
			return
		}

		// A scan that ends early covers its range only through its last row.
		covered, all := noteRange(ctx, nil, m.copy.name), spanOf(keys)
		rows, err := m.collect(ctx, keys)
		if err != nil {
			yield(Entry[V]{}, err)
			return
		}
		for _, row := range rows {
			if covered != nil {
				covered.set(all.through([]byte(row.key), keys.Reverse))
			}
			entry := Entry[V]{Key: row.key, Version: row.version, ExpiresAt: timeOf(row.expiresAtMs)}
			if !keys.KeysOnly {
				err = m.decode(row, &entry)
			}
			if !yield(entry, err) {
				return
			}
		}
		covered.set(coveredBy(rows, keys))
	}
}

func coveredBy(rows []mirrorRow, keys Range) span {
	if keys.Limit == 0 || len(rows) < keys.Limit {
		return spanOf(keys)
	}
	return spanOf(keys).through([]byte(rows[len(rows)-1].key), keys.Reverse)
}

func (m *Mirror[V]) collect(ctx context.Context, keys Range) (rows []mirrorRow, err error) {
	defer runtime.KeepAlive(m)
	c, all := m.copy, spanOf(keys)
	_, err = c.read(ctx,
		func() bool { return c.hasPendingIn(all) },
		func() {
			sorted := c.keysIn(all)
			rows = make([]mirrorRow, min(len(sorted), cmp.Or(keys.Limit, math.MaxInt)))
			for index := range rows {
				key := sorted[index]
				if keys.Reverse {
					key = sorted[len(sorted)-1-index]
				}
				rows[index] = mirrorRow{key, c.rows[key]}
			}
		},
		func(ctx context.Context, options ReadOption, begunAt time.Time) (*Receipt, error) {
			for entry, err := range m.view.Scan(ctx, keys, options) {
				if err != nil {
					return nil, err
				}
				rows = append(rows, rowOf(entry.Key, &entry))
			}
			c.locked(func() { c.noteRangeRead(coveredBy(rows, keys), rows, begunAt) })
			return nil, nil
		})
	return rows, err
}

// Count returns the number of keys that [Mirror.Scan] would yield.
func (m *Mirror[V]) Count(ctx context.Context, keys Range) (count int, err error) {
	defer runtime.KeepAlive(m)
	c := m.copy
	if err := c.resolve(&keys); err != nil {
		return 0, err
	}
	all := spanOf(keys)
	noteRange(ctx, nil, c.name).set(all)

	_, err = c.read(ctx,
		func() bool { return c.hasPendingIn(all) },
		func() { count = min(len(c.keysIn(all)), cmp.Or(keys.Limit, math.MaxInt)) },
		func(ctx context.Context, options ReadOption, _ time.Time) (_ *Receipt, err error) {
			count, err = m.view.Count(ctx, keys, options)
			return nil, err
		})
	return count, err
}

func (c *mirrorCopy) checkKeys(keys ...string) error {
	for _, key := range keys {
		if key == "" {
			return invalid("the key is empty")
		}
		if !strings.HasPrefix(key, c.options.Prefix) {
			return outsidePrefix("key", key, c.options.Prefix)
		}
	}
	return nil
}

// resolve is like that of a [Range], and also rejects the same bounds as a router.
func (c *mirrorCopy) resolve(keys *Range) error {
	keys.Prefix = cmp.Or(keys.Prefix, c.options.Prefix)
	switch err := keys.resolve(); {
	case err != nil:
		return err
	case !strings.HasPrefix(keys.Prefix, c.options.Prefix):
		return outsidePrefix("prefix", keys.Prefix, c.options.Prefix)
	case keys.Start != "" && !strings.HasPrefix(keys.Start, keys.Prefix):
		return outsidePrefix("start", keys.Start, keys.Prefix)
	case keys.End != "" && !strings.HasPrefix(keys.End, keys.Prefix) && !isJustAfter(keys.End, keys.Prefix):
		return outsidePrefix("end", keys.End, keys.Prefix)
	case keys.End != "" && keys.Start > keys.End:
		return invalid("the start is greater than the end; swap them")
	}
	return nil
}

// isJustAfter reports whether no key lies between those of a prefix and end, as for Key("day", 9) and Key("day", 10).
func isJustAfter(end, prefix string) bool {
	if parts, err := Parts(prefix); err == nil {
		if last, isNumber := parts[len(parts)-1].(int64); isNumber && last < math.MaxInt64 {
			parts[len(parts)-1] = last + 1
			if end == Key(parts...) {
				return true
			}
		}
	}
	return end == spanOf(Range{Prefix: prefix}).end
}

func outsidePrefix(role, key, prefix string) error {
	return invalid("the %s %q lies outside the prefix %q; pass a whole key that begins with the prefix", role, key, prefix)
}
