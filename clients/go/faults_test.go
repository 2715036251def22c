package fulcrum_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
	"fulcrum.example/fulcrum/fulcrumtest"
)

func putInTransaction(ctx context.Context, client *fulcrum.Client, key string) error {
	return client.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error {
		return plain(client).In(tx).Increment(key, 1)
	})
}

func TestWritesWithLostResponsesAreAppliedOnce(t *testing.T) {
	t.Parallel()
	proxy, client := proxied(t)
	keys := plain(client)
	proxy.isMuted.Store(true)
	calls := []func() error{
		inBackground(func() error { return errOf(keys.Increment(ctx, "once/a", 1)) }),
		inBackground(func() error { return errOf(keys.Put(ctx, "once/b", "1", fulcrum.IfAbsent())) }),
		inBackground(func() error { return keys.PutMany(ctx, map[string]string{"once/c": "old"}) }),
		inBackground(func() error { return putInTransaction(ctx, client, "once/d") }),
	}
	until(t, hasKeys("once/", 4))
	must(plain(db).Put(ctx, "once/c", "1"))
	proxy.cut()

	for _, wait := range calls {
		check(wait())
	}
	for entry, err := range keys.Scan(ctx, fulcrum.Range{Prefix: "once/"}) {
		equal(t, must(entry, err).Value, "1")
	}
}

func TestALeaderlessIncrementIsNotRepeated(t *testing.T) {
	t.Parallel()
	spec := &fulcrum.KeyspaceSpec{Mode: new("leaderless"), Conflicts: new("counter"), Groups: new(uint32(1))}
	counters := must(db.CreateKeyspace(ctx, "counters", spec))
	proxy, client := proxied(t)
	must(client.Keyspace("counters").Increment(ctx, "n", 1))

	proxy.isMuted.Store(true)
	wait := inBackground(func() error { return errOf(client.Keyspace("counters").Increment(ctx, "n", 1)) })
	until(t, func() bool { return string(must(counters.Get(ctx, "n")).Value) == "2" })
	proxy.cut()
	fails(t, errOf(fails(t, wait(), fulcrum.ErrUnknownOutcome).LookUp(ctx)), fulcrum.ErrInvalid)
}

func TestCancelledCallsSayWhatTheyMayHaveApplied(t *testing.T) {
	t.Parallel()
	proxy, client := proxied(t)
	keys := plain(client)
	cancelled, cancel := context.WithCancel(ctx)
	proxy.isMuted.Store(true)
	put := inBackground(func() error { return errOf(keys.Put(cancelled, "cancel/put", "")) })
	commit := inBackground(func() error { return putInTransaction(cancelled, client, "cancel/commit") })
	longest := fulcrum.TTL(10 * time.Minute)
	lock := inBackground(func() error { return errOf(keys.TryLock(cancelled, "cancel/lock", longest)) })
	isLocked := func() bool { return must(plain(db).HeldLock(ctx, "cancel/lock")) != nil }
	until(t, hasKeys("cancel/", 2))
	until(t, isLocked)
	cancel()

	unknownPut := fails(t, fails(t, put(), fulcrum.ErrUnknownOutcome), context.Canceled)
	fails(t, lock(), context.Canceled)
	equal(t, fails(t, errOf(keys.Put(cancelled, "cancel/unsent", "")), context.Canceled).NothingApplied(), true)
	unknown := fails(t, commit(), fulcrum.ErrUnknownOutcome)
	proxy.cut()
	equal(t, must(unknown.LookUp(ctx)), true)

	// A later write to the same group must not end the outcome.
	runtime.GC()
	must(keys.Put(ctx, "cancel/put", "later"))
	equal(t, must(unknownPut.LookUp(ctx)), true)

	// The client releases the lock that it got after the cancellation.
	until(t, func() bool { return !isLocked() })
}

func TestAnErrorNamesItsCause(t *testing.T) {
	t.Parallel()
	keys := plain(connect(t, fulcrum.Config{Routers: []string{"127.0.0.1:1"}}))
	until(t, func() bool {
		failure := fails(t, errOf(keys.Put(within(t, 300*time.Millisecond), "k", "")), fulcrum.ErrUnavailable)
		return failure.Code == "UNREACHABLE" && strings.Contains(failure.Error(), "connection refused")
	})
}

func TestTheClientLeavesRoutersThatAreDownOrSilent(t *testing.T) {
	t.Parallel()
	down, silent := startTCPProxy(t), startTCPProxy(t)
	down.isDown.Store(true)
	keys := plain(connect(t, fulcrum.Config{Routers: []string{down.address, silent.address, router}}))
	must(keys.Increment(ctx, "silent", 1))
	silent.isMuted.Store(true)
	equal(t, must(keys.Increment(ctx, "silent", 1)), 2)
}

func TestTheClientTriesEachAddressOfAName(t *testing.T) {
	t.Parallel()
	_, port, _ := net.SplitHostPort(router)
	silent, err := net.Listen("tcp", "127.0.0.2:"+port)
	if err != nil {
		t.Skip("this system has only one loopback address")
	}
	defer silent.Close()
	must(plain(connect(t, fulcrum.Config{Routers: []string{fulcrum.TwoAddresses + ":" + port}})).Put(ctx, "name", ""))
}

func TestTheClientReachesAnIPv6Address(t *testing.T) {
	t.Parallel()
	proxy := startTCPProxyAt(t, "[::1]:0", router)
	equal(t, must(plain(connect(t, fulcrum.Config{Routers: []string{proxy.address}})).Increment(ctx, "ipv6", 1)), 1)
}

func TestASlowUploadKeepsItsConnection(t *testing.T) {
	t.Parallel()
	proxy, client := proxied(t)
	proxy.isSlow.Store(true)
	must(plain(client).Put(ctx, "slow", strings.Repeat("x", 200_000)))
}

func TestScansWatchesAndRangeDeletesResume(t *testing.T) {
	t.Parallel()
	const count = 2500
	proxy, client := proxied(t)
	keys, all := plain(client), fulcrum.Range{Prefix: "resume/"}
	watch := must(keys.Watch(within(t, 2*patience), fulcrum.WatchOptions{Prefix: all.Prefix}))
	for batch := range count / 500 {
		values := map[string]string{}
		for number := range 500 {
			values[fmt.Sprint(all.Prefix, 1000+500*batch+number)] = ""
		}
		check(plain(db).PutMany(ctx, values))
	}

	scanned := 0
	for entry, err := range keys.Scan(ctx, fulcrum.Range{Prefix: all.Prefix, Limit: count - 100}) {
		equal(t, must(entry, err).Key, fmt.Sprint(all.Prefix, 1000+scanned))
		if scanned++; scanned%700 == 0 {
			proxy.cut()
		}
	}
	equal(t, scanned, count-100)

	watched := map[string]bool{}
	for number := range count {
		watched[must(nextEvent(watch)).Key] = true
		if number%700 == 0 {
			proxy.cut()
		}
	}
	equal(t, len(watched), count)
	watch.Close()

	proxy.isMuted.Store(true)
	deleted := inBackground(func() error { return errOf(keys.DeleteRange(ctx, all)) })
	time.Sleep(100 * time.Millisecond)
	proxy.cut()
	check(deleted())
	equal(t, must(keys.Count(ctx, all)), 0)
}

func TestTheClientStaysWithinTheLimitsOfAProxy(t *testing.T) {
	t.Parallel()
	proxy := startGRPCProxy(t)
	keys := plain(connect(t, fulcrum.Config{Routers: []string{proxy.address}}))
	for range 130 {
		defer must(keys.Watch(ctx, fulcrum.WatchOptions{Key: "idle"})).Close()
	}
	for range 4 {
		must(keys.Put(ctx, "large", strings.Repeat("x", 400_000)))
	}
	equal(t, proxy.hasSeen("too large"), false)
}

func TestARequestAboveTheSizeOfAStreamReachesTheRouter(t *testing.T) {
	t.Parallel()
	value := strings.Repeat("x", 1<<20)
	must(plain(db).Put(ctx, "largest", value))
	equal(t, must(plain(db).Get(ctx, "largest")).Value == value, true)
}

func TestTheCallersTraceReachesTheRouter(t *testing.T) {
	t.Parallel()
	const parent = "00-74726163652d69642d6f662d74657374-7370616e2d696421-01"
	proxy := startGRPCProxy(t)
	type spanKey struct{}
	client := connect(t, fulcrum.Config{Routers: []string{proxy.address}, TraceParent: func(ctx context.Context) string {
		text, _ := ctx.Value(spanKey{}).(string)
		return text
	}})
	must(plain(client).Put(context.WithValue(ctx, spanKey{}, parent), "trace", ""))
	equal(t, proxy.hasSeen(parent), true)
	equal(t, proxy.hasSeen("trace-id-of-testspan-id!\x01"), true)
}

func TestWatchesAndWaitingLocksSurviveTheRotationOfAToken(t *testing.T) {
	t.Parallel()
	proxy, file := startGRPCProxy(t), filepath.Join(t.TempDir(), "token")
	revoke := proxy.allow("fulcrum_first")
	check(os.WriteFile(file, []byte("fulcrum_first\n"), 0o600))
	keys := plain(connect(t, fulcrum.Config{Routers: []string{proxy.address}, TokenFile: file}))
	held := must(plain(db).Lock(ctx, "rotation/lock"))
	watch := must(keys.Watch(within(t, patience), fulcrum.WatchOptions{Key: "rotation/colour"}))
	standby := inBackground(func() error { return errOf(keys.Lock(within(t, patience), "rotation/lock")) })
	until(t, func() bool { return proxy.hasSeen("AwaitLock") })

	check(os.WriteFile(file, []byte("fulcrum_second\n"), 0o600))
	revoke()
	must(keys.Put(ctx, "rotation/colour", "green"))
	check(held.Unlock(ctx))
	equal(t, must(nextEvent(watch)).Value, "green")
	check(standby())

	stale := plain(connect(t, fulcrum.Config{Routers: []string{proxy.address}, Token: "fulcrum_first"}))
	equal(t, fails(t, errOf(stale.Get(ctx, "k")), fulcrum.ErrInvalid).Code, "UNAUTHENTICATED")
}

func TestTheClientPicksUpReplacedCertificatesOfAnIntermediateAuthority(t *testing.T) {
	t.Parallel()
	clusters, own := t.TempDir(), t.TempDir()
	for _, folder := range []string{clusters, own} {
		check(exec.Command("sh", "../certificates.sh", folder).Run())
	}
	cluster := must(fulcrumtest.Start("--nodes", "1", "--tls", clusters))
	defer cluster.Stop()
	keys := plain(connect(t, fulcrum.Config{
		Routers: []string{cluster.Router}, ServerName: "localhost",
		CAFile: own + "/ca.pem", CertFile: own + "/client.pem", KeyFile: own + "/client.key",
	}))
	until(t, func() bool {
		return strings.Contains(errOf(keys.Get(within(t, 300*time.Millisecond), "k")).Error(), "unknown authority")
	})

	for _, name := range []string{"/ca.pem", "/client.pem", "/client.key"} {
		check(os.WriteFile(own+name, must(os.ReadFile(clusters+name)), 0o600))
	}
	equal(t, fails(t, errOf(keys.Get(ctx, "k")), fulcrum.ErrInvalid).Code, "UNKNOWN_KEYSPACE")

	overIPv6 := plain(connect(t, fulcrum.Config{
		Routers: []string{startTCPProxyAt(t, "[::1]:0", cluster.Router).address},
		CAFile:  own + "/ca.pem", CertFile: own + "/client.pem", KeyFile: own + "/client.key",
	}))
	equal(t, fails(t, errOf(overIPv6.Get(ctx, "k")), fulcrum.ErrInvalid).Code, "UNKNOWN_KEYSPACE")
}
