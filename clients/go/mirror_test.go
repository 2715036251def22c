package fulcrum_test

// Mirrors of a real cluster.

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
	pb "fulcrum.example/fulcrum/fulcrumpb"
	"fulcrum.example/fulcrum/fulcrumtest"
)

func mirrorOf[V any](t *testing.T, keyspace *fulcrum.Keyspace[V], prefix string) *fulcrum.Mirror[V] {
	mirror := must(keyspace.Mirror(ctx, fulcrum.MirrorOptions{Prefix: prefix, MaxStale: patience}))
	t.Cleanup(func() { _ = mirror.Close() })
	return mirror
}

// untilInMemory waits until the copy serves a scan with this result.
func untilInMemory(t *testing.T, mirror *fulcrum.Mirror[string], want string) {
	t.Helper()
	until(t, func() bool {
		isFromCopy := false
		observed := fulcrum.WithReceipts(ctx, func(receipt *fulcrum.Receipt) {
			isFromCopy = receipt.Basis == pb.StalenessBasis_STALENESS_BASIS_MIRROR
		})
		return scanned(mirror.Scan(observed, fulcrum.Range{})) == want && isFromCopy
	})
}

func TestMirrorShowsEveryKindOfOwnWrite(t *testing.T) {
	t.Parallel()
	k := plain(db)
	transact := func(work func(*fulcrum.Tx) error) error {
		return db.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error { return work(tx) })
	}
	writes := map[string]func(key string) error{
		"put":        func(key string) error { return errOf(k.Put(ctx, key, "2")) },
		"session":    func(key string) error { return errOf(must(db.Keyspace("plain").WithSession("")).Put(ctx, key, nil)) },
		"delete":     func(key string) error { return errOf(k.Delete(ctx, key)) },
		"increment":  func(key string) error { return errOf(k.Increment(ctx, key, 1)) },
		"touch":      func(key string) error { return errOf(k.Touch(ctx, key, 2*time.Hour)) },
		"putMany":    func(key string) error { return k.PutMany(ctx, map[string]string{key: "2"}) },
		"deleteMany": func(key string) error { return k.DeleteMany(ctx, []string{key}) },
		"range":      func(key string) error { return errOf(k.DeleteRange(ctx, fulcrum.Range{Prefix: key})) },
		"update": func(key string) error {
			return errOf(k.Update(ctx, key, func([]string) (string, error) { return "2", nil }))
		},
		"lease": func(key string) error {
			lease := must(k.Lease())
			must(lease.Put(ctx, key, "2"))
			return lease.Release(ctx)
		},
		"transaction": func(key string) error {
			return transact(func(tx *fulcrum.Tx) error {
				check(db.Keyspace("shop").In(tx).Put("mirrored", nil))
				return k.In(tx).Increment(key, 1)
			})
		},
		"transactionRange": func(key string) error {
			return transact(func(tx *fulcrum.Tx) error { return errOf(k.In(tx).DeleteRange(ctx, fulcrum.Range{Prefix: key})) })
		},
		"explicit": func(key string) error {
			tx := must(db.Begin(ctx))
			check(k.In(tx).Put(key, "2"))
			return tx.Commit(ctx)
		},
	}

	for name, write := range writes {
		prefix := "mirror/own/" + name + "/"
		key := prefix + "key"
		before := must(k.Put(ctx, key, "1", fulcrum.TTL(time.Hour)))
		mirror := mirrorOf(t, k, prefix)
		check(write(key))
		entry, _ := mirror.Get(ctx, key)
		stored, _ := k.Get(ctx, key)
		if entry.Version == before.Version || entry.Version != stored.Version || entry.Value != stored.Value {
			t.Errorf("after %s, the mirror has %v, and the cluster has %v", name, entry, stored)
		}
		defer untilInMemory(t, mirror, scanned(k.Scan(ctx, fulcrum.Range{Prefix: prefix})))
	}
}

func TestMirrorScansLikeItsKeyspace(t *testing.T) {
	t.Parallel()
	k, other := plain(db), plain(connect(t, fulcrum.Config{}))
	prefix := fulcrum.Key("mirror", 9)
	key := func(number int) string { return fulcrum.Key("mirror", 9, number) }
	check(other.PutMany(ctx, map[string]string{key(1): "a", key(3): "b", key(5): "c", fulcrum.Key("mirror", 10): "x"}))
	mirror := mirrorOf(t, k, prefix)
	equal(t, must(mirror.Count(ctx, fulcrum.Range{})), 3)
	must(other.Delete(ctx, key(3)))
	check(other.PutMany(ctx, map[string]string{key(2): "d", key(4): "e"}))
	untilInMemory(t, mirror, scanned(k.Scan(ctx, fulcrum.Range{Prefix: prefix})))

	for _, keys := range []fulcrum.Range{
		{Start: key(2), End: key(5)}, {Limit: 2}, {Limit: 2, Reverse: true}, {After: key(2), KeysOnly: true},
		{After: key(4), Reverse: true}, {End: fulcrum.Key("mirror", 10)}, {End: fulcrum.Key("mirror", 11)},
		{Start: "a"}, {Start: key(4), End: key(2)}, {After: "a"},
	} {
		got := scanned(mirror.Scan(ctx, keys))
		count, _ := mirror.Count(ctx, keys)
		keys.Prefix = prefix
		equal(t, got, scanned(k.Scan(ctx, keys)))
		equal(t, count, strings.Count(got, "="))
	}
	equal(t, scanned(mirror.Scan(ctx, fulcrum.Range{Prefix: fulcrum.Key("mirror")})), "INVALID")
	fails(t, errOf(mirror.GetMany(ctx, []string{key(1), "outside"})), fulcrum.ErrInvalid)
	entries := must(mirror.GetMany(ctx, []string{key(5), key(3), key(1)}))
	equal(t, fmt.Sprint(entries[0].Value, entries[1] == nil, entries[2].Value), "ctruea")
}

func TestMirrorGivesEachCallerItsOwnBytes(t *testing.T) {
	t.Parallel()
	must(plain(db).Put(ctx, "mirror/bytes/a", "\x01"))
	must(db.Keyspace("plain").Put(ctx, "mirror/bytes/b", []byte("\xff")))
	mirror := mirrorOf(t, db.Keyspace("plain"), "mirror/bytes/")
	clear(must(mirror.Get(ctx, "mirror/bytes/a")).Value)
	clear(must(mirror.GetMany(ctx, []string{"mirror/bytes/a"}))[0].Value)
	for entry := range mirror.Scan(ctx, fulcrum.Range{}) {
		clear(entry.Value)
	}
	equal(t, must(mirror.Get(ctx, "mirror/bytes/a")).Value, []byte{1})
	fails(t, errOf(mirrorOf(t, plain(db), "mirror/bytes/").Get(ctx, "mirror/bytes/b")), fulcrum.ErrCodec)
}

func TestReadOfAMirrorInATransactionIsAPlainRead(t *testing.T) {
	t.Parallel()
	const key = "mirror/plain/key"
	mirror := mirrorOf(t, plain(db), "mirror/plain/")
	for _, read := range []func(context.Context){
		func(ctx context.Context) { _, _ = mirror.Get(ctx, key) },
		func(ctx context.Context) { must(mirror.GetMany(ctx, []string{key})) },
		func(ctx context.Context) { scanned(mirror.Scan(ctx, fulcrum.Range{})) },
		func(ctx context.Context) { must(mirror.Count(ctx, fulcrum.Range{})) },
	} {
		fails(t, db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
			read(ctx)
			return plain(db).In(tx).Put(key, "")
		}), fulcrum.ErrInvalid)
	}
}

func TestMirrorNeverGoesBackBesideConcurrentWriters(t *testing.T) {
	t.Parallel()
	const key = "mirror/counter"
	must(plain(db).Increment(ctx, key, 1))
	mirror := mirrorOf(t, plain(db), key)

	var workers sync.WaitGroup
	for _, client := range []*fulcrum.Client{db, db, connect(t, fulcrum.Config{})} {
		workers.Go(func() {
			for round, seen := 0, 0; round < 20; round++ {
				if written := must(plain(client).Increment(ctx, key, 1)); client == db {
					seen = int(written)
				}
				for _, text := range []string{must(mirror.Get(ctx, key)).Value, scanned(mirror.Scan(ctx, fulcrum.Range{}))} {
					value := must(strconv.Atoi(strings.TrimPrefix(text, key+"=")))
					if value < seen {
						t.Errorf("the mirror has %d after %d", value, seen)
					}
					seen = value
				}
			}
		})
	}
	workers.Wait()
	untilInMemory(t, mirror, key+"=61")
}

func TestMirrorReloadsAReplacedKeyspace(t *testing.T) {
	t.Parallel()
	spec := &fulcrum.KeyspaceSpec{Groups: new(uint32(1))}
	other := connect(t, fulcrum.Config{})
	must(must(other.CreateKeyspace(ctx, "mirrored", spec)).Put(ctx, "old", nil))
	mirror := mirrorOf(t, fulcrum.Typed(db.Keyspace("mirrored"), fulcrum.Text), "")
	check(other.DropKeyspace(ctx, "mirrored"))
	must(must(other.CreateKeyspace(ctx, "mirrored", spec)).Put(ctx, "new", nil))
	untilInMemory(t, mirror, "new=")
}

func TestMirrorAnswersAfterAllServersHaveStopped(t *testing.T) {
	t.Parallel()
	cluster := must(fulcrumtest.Start("--nodes", "1"))
	t.Cleanup(cluster.Stop)
	client := connect(t, fulcrum.Config{Routers: []string{cluster.Router}})
	spec := &fulcrum.KeyspaceSpec{Groups: new(uint32(1)), ReplicationFactor: new(uint32(1))}
	k := fulcrum.Typed(must(client.CreateKeyspace(ctx, "flags", spec)), fulcrum.Text)
	check(k.PutMany(ctx, map[string]string{"a": "on", "b": "on"}))
	lenient := must(k.Mirror(ctx, fulcrum.MirrorOptions{MaxStale: time.Second, IfUnreachable: time.Hour}))
	strict := must(k.Mirror(ctx, fulcrum.MirrorOptions{MaxStale: time.Second}))

	cluster.Stop()
	stoppedAt := time.Now()
	until(t, func() bool { return must(lenient.Get(ctx, "a")).Receipt.Lowered == pb.LoweredBy_LOWERED_BY_SILENCE })
	atLeast := time.Since(stoppedAt)
	entry := must(lenient.Get(ctx, "a"))
	equal(t, entry.Value, "on")
	equal(t, time.Duration(entry.Receipt.GetStalenessUs())*time.Microsecond >= atLeast, true)
	until(t, func() bool {
		return errors.Is(errOf(strict.Get(within(t, time.Second/10), "a")), fulcrum.ErrUnavailable)
	})

	fails(t, errOf(k.Put(within(t, time.Second/10), "b", "off")), fulcrum.ErrUnavailable)
	equal(t, must(lenient.Get(ctx, "b")).Value, "on")
}
