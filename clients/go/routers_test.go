package fulcrum_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
)

var (
	replyInvalid = replyError("INVALID", "FIX_REQUEST")
	replyReused  = replyError("IDEMPOTENCY_KEY_REUSED", "FIX_REQUEST")
)

func replyError(code, action string) string {
	return fmt.Sprintf("error {code: %q action: ERROR_ACTION_%s}", code, action)
}

// putCode returns the code of the put's error, or "".
func putCode(client *fulcrum.Client) string {
	if failure, ok := errors.AsType[*fulcrum.Error](errOf(plain(client).Put(ctx, "key", ""))); ok {
		return failure.Code
	}
	return ""
}

func (s *scriptedRouters) seen() (arrivals []arrival) {
	s.locked(func() { arrivals = slices.Clone(s.arrivals) })
	return arrivals
}

func (s *scriptedRouters) idsFrom(router int) (count int) {
	s.locked(func() {
		count = len(slices.DeleteFunc(slices.Clone(s.idRequests), func(each int) bool { return each != router }))
	})
	return count
}

func TestEachErrorHasTheEffectThatTheTableLists(t *testing.T) {
	var table []struct {
		Code, Action, Leaves string
		Retried              bool
		InDoubt              bool `json:"in_doubt"`
	}
	check(json.Unmarshal(must(os.ReadFile("../retries.json")), &table))

	for _, row := range table {
		for listed, hasHealthySpare := range map[string]bool{"A,B": true, "127.0.0.1:1,A": false} {
			t.Run(row.Code+" "+listed, func(t *testing.T) {
				client, routers := scriptedAt(t, listed, replyError(row.Code, row.Action), replyInvalid, replyInvalid)
				equal(t, putCode(client) == "UNKNOWN", row.InDoubt)
				putCode(client)

				seen := routers.seen()
				mustLeave := row.Leaves == "always" || (row.Leaves == "for_healthy" && hasHealthySpare)
				equal(t, seen[0].client == seen[1].client && seen[0].sequence == seen[1].sequence, row.Retried)
				equal(t, seen[0].connection != seen[1].connection, mustLeave)
			})
		}
	}
}

func TestACallKeepsItsKeyAndANewConnectionHasANewID(t *testing.T) {
	client, routers := scriptedAt(t, "A", replyUnknown, replyWritten, replyWritten)
	equal(t, putCode(client), "")
	equal(t, putCode(client), "")
	seen := routers.seen()
	equal(t, seen[0].client == seen[1].client && seen[1].client < seen[2].client, true)
}

func TestAClientIDEndsWithItsConnection(t *testing.T) {
	t.Parallel()
	proxy, client := proxied(t)
	until(t, func() bool { return putCode(client) == "" && client.HasClientID() })
	proxy.cut()
	until(t, func() bool { return !client.HasClientID() })
}

func TestAReusedKeyIsReplacedUnlessTheWriteIsInDoubt(t *testing.T) {
	batch := "batch_write {items {" + replyReused + "}}"
	client, routers := scripted(t, replyReused, replyWritten, batch, replyWritten, replyUnknown, replyReused)
	equal(t, putCode(client), "")
	check(plain(client).PutMany(ctx, map[string]string{"key": ""}))
	equal(t, putCode(client), "UNKNOWN")
	seen := routers.seen()
	equal(t, seen[0].client < seen[1].client && seen[1].client < seen[3].client, true)
}

func TestARetiredPipelinePutsNoWriteInDoubt(t *testing.T) {
	client, routers := scripted(t, replyError("RECONNECT", "RETRY"), replyRetired, replyInvalid)
	equal(t, putCode(client), "INVALID")
	equal(t, routers.states(), "none UNSPECIFIED UNSPECIFIED")
	equal(t, routers.seen()[2].router, 0)
}

func TestLastingErrorsCauseOneConnectionPerSecond(t *testing.T) {
	t.Parallel()
	for _, code := range []string{"UNREACHABLE", "NOT_PRIMARY"} {
		begunAt := time.Now()
		client, routers := scriptedAt(t, "A", slices.Repeat([]string{replyError(code, "RETRY")}, 1000)...)
		go plain(client).Get(ctx, "key")
		until(t, func() bool { return len(slices.Compact(routers.seen())) >= 4 })
		// The first change needs no pause.
		equal(t, time.Since(begunAt) >= 2*time.Second, true)
	}
}

func TestABalancerWithoutRoutersGetsOneConnectionPerSecond(t *testing.T) {
	t.Parallel()
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	var accepted atomic.Int32
	go func() {
		for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
			accepted.Add(1)
			socket.Close()
		}
	}()

	begunAt := time.Now()
	go putCode(connect(t, fulcrum.Config{Routers: []string{listener.Addr().String()}}))
	until(t, func() bool { return accepted.Load() >= 3 })
	equal(t, time.Since(begunAt) >= 2*time.Second, true)
}

func TestTheClientChangesItsConnectionBeforeItRetires(t *testing.T) {
	t.Parallel()
	client, routers := scriptedAt(t, "A", replyWritten, replyWritten)
	first := client.ConnectionLifetime()
	routers.locked(func() { routers.idFields = "retires_in_ms: 1000" })
	equal(t, putCode(client), "")
	routers.locked(func() { routers.idFields = "" })

	until(t, func() bool { return first.Err() != nil })
	equal(t, client.HasClientID(), true)
	equal(t, putCode(client), "")
	seen := routers.seen()
	equal(t, seen[0].client < seen[1].client && seen[0].connection != seen[1].connection, true)
}

func TestTheClientReturnsToItsFirstRouterWhenThatIsReady(t *testing.T) {
	t.Parallel()
	client, routers := scripted(t, replyStopped, replyGot, replyGot, replyGot)
	routers.locked(func() { routers.idFields = "not_ready: true" })
	must(plain(client).Get(ctx, "key"))
	until(t, func() bool {
		client.MakeReturnDue()
		return routers.idsFrom(0) >= 2
	})
	must(plain(client).Get(ctx, "key"))
	equal(t, routers.seen()[2].router, 1)

	spare := client.ConnectionLifetime()
	routers.locked(func() { routers.idFields = "" })
	client.MakeReturnDue()
	until(t, func() bool { return spare.Err() != nil })
	must(plain(client).Get(ctx, "key"))
	equal(t, routers.seen()[3].router, 0)
}
