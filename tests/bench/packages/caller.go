// The caller in Go. ../src/cluster/packages/caller.rs describes its arguments, input and output.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"time"

	"fulcrum.example/fulcrum"
	"github.com/jackc/pgx/v5"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	batchSize = 10
	scanRows  = 100
	// The keys of the mirror, and of the client-side cache.
	hotPrefix = "user00000000"
	hotKeys   = 10_000
	// One of this many calls of the mix is a put.
	putEvery = 20
	maxStale = 2 * time.Second
)

var (
	ctx   = context.Background()
	value = strings.Repeat("v", 100)
	keys  []string
)

type calls map[string]func()

// hotClient reads and writes the hot keys.
type hotClient struct {
	get, put func(key string)
	getMany  func(keys []string)
	close    func()
}

// openHot opens a mirror or cache. It exists only during its own calls, so that it does not slow the others.
var openHot func(isTracked bool) hotClient

type row struct{ key, value string }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func expect[T comparable](found, expected T) {
	if found != expected {
		log.Fatalf("%s returned %v, expected %v", os.Args[1], found, expected)
	}
}

func anyKey() string { return keys[rand.N(len(keys))] }

func anyBatch() []string {
	batch := make([]string, batchSize)
	for index := range batch {
		batch[index] = anyKey()
	}
	return batch
}

func anyRange() (start, end string) {
	first := rand.N(len(keys) - scanRows)
	return keys[first], keys[first+scanRows]
}

func anyAccounts() (payer, payee string) {
	half := len(keys) / 2
	return keys[rand.N(half)], keys[half+rand.N(half)]
}

// call returns a call on the hot keys, after it has read each once. Drawing a key would cost as much as a hit.
func (c hotClient) call(kind string) func() {
	hot := keys[:min(len(keys), hotKeys)]
	for _, key := range hot {
		c.get(key)
	}
	drawn := make([]string, 100_000)
	for index := range drawn {
		drawn[index] = hot[rand.N(len(hot))]
	}

	turn := 0
	return func() {
		turn++
		switch {
		case kind == "batch":
			c.getMany(drawn[turn*batchSize%len(drawn):][:batchSize])
		case kind == "mix" && turn%putEvery == 0:
			c.put(drawn[turn%len(drawn)])
		default:
			c.get(drawn[turn%len(drawn)])
		}
	}
}

func fulcrumCalls(address string) calls {
	db := must(fulcrum.New(fulcrum.Config{Routers: []string{address}}))
	records := fulcrum.Typed(db.Keyspace("records"), fulcrum.Text)
	accounts := fulcrum.Typed(db.Keyspace("accounts"), fulcrum.Text)
	var lastToken uint64
	put := func(key string) { expect(must(records.Put(ctx, key, value)).Receipt.Durable, true) }
	openHot = func(bool) hotClient {
		mirror := must(records.Mirror(ctx, fulcrum.MirrorOptions{Prefix: hotPrefix, MaxStale: maxStale}))
		return hotClient{
			get: func(key string) { expect(must(mirror.Get(ctx, key)).Value, value) },
			getMany: func(keys []string) {
				for _, entry := range must(mirror.GetMany(ctx, keys)) {
					expect(entry.Value, value)
				}
			},
			put:   put,
			close: func() { check(mirror.Close()) },
		}
	}
	return calls{
		"load": func() {
			mirror := must(records.Mirror(ctx, fulcrum.MirrorOptions{MaxStale: maxStale, MaxBytes: math.MaxInt}))
			expect(must(mirror.Count(ctx, fulcrum.Range{})), len(keys))
			check(mirror.Close())
		},
		"scanall": func() {
			var rows []row
			for entry, err := range records.Scan(ctx, fulcrum.Range{}) {
				check(err)
				rows = append(rows, row{entry.Key, entry.Value})
			}
			expect(len(rows), len(keys))
		},
		"get": func() { expect(must(records.Get(ctx, anyKey())).Value, value) },
		"put": func() { put(anyKey()) },
		"batch": func() {
			found := must(records.GetMany(ctx, anyBatch()))
			for index := range batchSize {
				expect(found[index].Value, value)
			}
		},
		"scan": func() {
			start, end := anyRange()
			var rows []row
			for entry, err := range records.Scan(ctx, fulcrum.Range{Start: start, End: end}) {
				check(err)
				rows = append(rows, row{entry.Key, entry.Value})
			}
			expect(len(rows), scanRows)
			expect(rows[0], row{start, value})
		},
		"transfer": func() {
			payer, payee := anyAccounts()
			check(db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
				found, err := accounts.In(tx).GetMany(ctx, []string{payer, payee})
				if err != nil {
					return err
				}
				check(accounts.In(tx).Put(payer, strconv.Itoa(must(strconv.Atoi(found[0].Value))-1)))
				return accounts.In(tx).Put(payee, strconv.Itoa(must(strconv.Atoi(found[1].Value))+1))
			}))
		},
		"lock": func() {
			lock := must(records.Lock(ctx, "go"))
			expect(lock.Token() > lastToken, true)
			lastToken = lock.Token()
			check(lock.Unlock(ctx))
		},
	}
}

func redisCalls(address string) calls {
	db := redis.NewClient(must(redis.ParseURL(address)))
	plain := hotClient{
		get: func(key string) { expect(must(db.Get(ctx, key).Result()), value) },
		put: func(key string) {
			pipeline := db.Pipeline()
			pipeline.Set(ctx, key, value, 0)
			replicas := pipeline.Do(ctx, "wait", 2, 20_000)
			must(pipeline.Exec(ctx))
			expect(must(replicas.Int()), 2)
		},
		getMany: func(keys []string) {
			found := must(db.MGet(ctx, keys...).Result())
			for index := range batchSize {
				expect(found[index].(string), value)
			}
		},
		close: func() {},
	}
	openHot = func(isTracked bool) hotClient {
		if isTracked {
			return trackedClient(address, plain.put)
		}
		return plain
	}
	return calls{
		"get":   func() { plain.get(anyKey()) },
		"put":   func() { plain.put(anyKey()) },
		"batch": func() { plain.getMany(anyBatch()) },
	}
}

func trackedClient(address string, put func(key string)) hotClient {
	options := must(rueidis.ParseURL(address))
	// Each connection has a cache of its own.
	options.ForceSingleClient, options.PipelineMultiplex = true, -1
	db := must(rueidis.NewClient(options))
	return hotClient{
		get: func(key string) {
			expect(must(db.DoCache(ctx, db.B().Get().Key(key).Cache(), time.Hour).ToString()), value)
		},
		getMany: func(keys []string) {
			var gets [batchSize]rueidis.CacheableTTL
			for index, key := range keys {
				gets[index] = rueidis.CT(db.B().Get().Key(key).Cache(), time.Hour)
			}
			for _, result := range db.DoMultiCache(ctx, gets[:]...) {
				expect(must(result.ToString()), value)
			}
		},
		put:   put,
		close: db.Close,
	}
}

func postgresCalls(address string) calls {
	const (
		scan  = "select key, value from records where key >= $1 and key < $2 order by key"
		read  = "select balance from accounts where key in ($1, $2) order by key for update"
		write = "update accounts set balance = $1 where key = $2"
	)
	db := must(pgx.Connect(ctx, address))
	return calls{
		"scan": func() {
			start, end := anyRange()
			var rows []row
			var next row
			must(pgx.ForEachRow(must(db.Query(ctx, scan, start, end)), []any{&next.key, &next.value}, func() error {
				rows = append(rows, next)
				return nil
			}))
			expect(len(rows), scanRows)
			expect(rows[0], row{start, value})
		},
		"transfer": func() {
			payer, payee := anyAccounts()
			tx := must(db.Begin(ctx))
			balances := must(pgx.CollectRows(must(tx.Query(ctx, read, payer, payee)), pgx.RowTo[int]))
			must(tx.Exec(ctx, write, balances[0]-1, payer))
			must(tx.Exec(ctx, write, balances[1]+1, payee))
			check(tx.Commit(ctx))
		},
	}
}

// All locks share the lease of one session, as is usual with etcd.
func etcdCalls(address string) calls {
	mutex := concurrency.NewMutex(must(concurrency.NewSession(must(etcd.NewFromURL(address)))), "go")
	var lastRevision int64
	return calls{
		"lock": func() {
			check(mutex.Lock(ctx))
			expect(mutex.Header().Revision > lastRevision, true)
			lastRevision = mutex.Header().Revision
			check(mutex.Unlock(ctx))
		},
	}
}

func main() {
	for number := range must(strconv.Atoi(os.Args[3])) {
		keys = append(keys, fmt.Sprintf("user%012d", number))
	}
	systems := map[string]func(address string) calls{
		"fulcrum": fulcrumCalls, "redis": redisCalls, "postgres": postgresCalls, "etcd": etcdCalls,
	}
	all := systems[os.Args[1]](os.Args[2])
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		name, seconds, _ := strings.Cut(input.Text(), " ")
		call, length := all[name], must(time.ParseDuration(seconds+"s"))
		end := func() {}
		if peer, kind, isHot := strings.Cut(name, "-"); isHot {
			client := openHot(peer == "tracked")
			call, end = client.call(kind), client.close
		}

		count, began := 0, time.Now()
		for ; time.Since(began) < length; count++ {
			call()
		}
		fmt.Println(count, time.Since(began).Seconds())
		end()
	}
}
