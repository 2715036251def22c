package fulcrum_test

// The rules of a mirror, against a router whose responses and clock the tests control.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"log"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
)

const (
	// The real time of a test is small beside these ages.
	maxStale      = 10 * time.Minute
	ifUnreachable = time.Hour
	beyondStale   = maxStale + time.Second

	proven       = " proven_us: 0 "
	mirrorFields = `receipt {basis: STALENESS_BASIS_MIRROR} fallback {consistency {linearizable {}}}`
)

func row(key, value string, version int) string {
	return fmt.Sprintf("rows {key: %q value {value: %q version: %d}} ", key, value, version)
}

func got(value string, version int) string {
	return fmt.Sprintf("get {value {value: %q version: %d} receipt {}}", value, version)
}

// scanned returns the entries as text, or the code of an error.
func scanned(entries iter.Seq2[fulcrum.Entry[string], error]) string {
	var texts []string
	for entry, err := range entries {
		if failure, ok := errors.AsType[*fulcrum.Error](err); ok {
			return failure.Code
		}
		texts = append(texts, entry.Key+"="+entry.Value)
	}
	return strings.Join(texts, " ")
}

type mirrorCall struct {
	*pb.MirrorRequest
	ctx context.Context
	// result takes the text of a response, or an error code.
	result chan string
}

// scriptedMirror is a mirror of the prefix "m/". The router holds each of its calls until the test responds.
type scriptedMirror struct {
	*fulcrum.Mirror[string]
	t       *testing.T
	client  *fulcrum.Client
	routers *scriptedRouters
	skip    func(time.Duration)
	calls   chan mirrorCall
	held    mirrorCall
}

func newScriptedMirror(t *testing.T) *scriptedMirror {
	m := &scriptedMirror{t: t, calls: make(chan mirrorCall, 100)}
	m.client, m.routers = scripted(t)
	m.skip = m.client.SkipTime()
	m.routers.locked(func() { m.routers.serveMirror = m.serve })
	return m
}

// openMirror returns a mirror in which "m/a" has the value "old" at version 1.
func openMirror(t *testing.T, options fulcrum.MirrorOptions) *scriptedMirror {
	m := newScriptedMirror(t)
	options.Prefix, options.MaxStale = "m/", maxStale
	opened := inBackground(func() (err error) {
		m.Mirror, err = plain(m.client).Mirror(ctx, options)
		return err
	})
	m.held = <-m.calls
	m.respond(row("m/a", "old", 1))
	m.respond(proven)
	check(opened())
	return m
}

func (m *scriptedMirror) serve(ctx context.Context, request *pb.MirrorRequest) (*pb.MirrorResponse, error) {
	call := mirrorCall{request, ctx, make(chan string, 1)}
	m.calls <- call
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case text := <-call.result:
		if code, isError := strings.CutPrefix(text, "error "); isError {
			details := &pb.Error{Code: code, Action: pb.ErrorAction_ERROR_ACTION_FIX_REQUEST}
			return nil, must(status.New(codes.FailedPrecondition, "scripted").WithDetails(details)).Err()
		}
		response := &pb.MirrorResponse{}
		return response, prototext.Unmarshal([]byte(text+` token: "T" `+mirrorFields), response)
	}
}

// respond returns when the mirror has applied the response, and has sent its next call.
func (m *scriptedMirror) respond(text string) {
	for m.held.ctx.Err() != nil {
		m.held = <-m.calls
	}
	m.held.result <- text
	m.held = <-m.calls
}

// expect adds the router's responses to further reads and writes.
func (m *scriptedMirror) expect(script ...string) {
	m.routers.locked(func() { m.routers.script = append(m.routers.script, script...) })
}

// reads checks the value of a key and its source, or the code of its error.
func (m *scriptedMirror) reads(key, want string) {
	m.t.Helper()
	entry, err := m.Get(ctx, key)
	if failure, ok := errors.AsType[*fulcrum.Error](err); ok && entry.Receipt == nil {
		equal(m.t, failure.Code, want)
		return
	}
	source := "router"
	if entry.Receipt.Basis == pb.StalenessBasis_STALENESS_BASIS_MIRROR {
		source = "copy"
	}
	if entry.Receipt.Lowered == pb.LoweredBy_LOWERED_BY_SILENCE {
		source = "lowered"
	}
	equal(m.t, fmt.Sprintf("%s:%s", source, entry.Value), want)
}

func (m *scriptedMirror) deleteInTransaction(key string) error {
	return m.client.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error {
		return plain(m.client).In(tx).Delete(key)
	})
}

func (m *scriptedMirror) age() time.Duration {
	return time.Duration(must(m.Get(ctx, "m/a")).Receipt.GetStalenessUs()) * time.Microsecond
}

func TestMirrorCountsItsAgeFromItsOwnRequest(t *testing.T) {
	m := openMirror(t, fulcrum.MirrorOptions{})
	m.skip(5 * time.Minute)
	// The first response has waited in a buffer, and the second has no proof.
	for _, response := range []string{proven, row("m/b", "new", 2)} {
		m.respond(response)
		equal(t, m.age().Truncate(time.Minute), 5*time.Minute)
		equal(t, m.age() >= 303*time.Second, true)
	}
	m.respond("proven_us: -120000000")
	equal(t, m.age().Truncate(time.Minute), 2*time.Minute)
	m.respond(row("m/a", "new", 3) + "proven_us: -240000000")
	equal(t, m.age().Truncate(time.Minute), 2*time.Minute)
	m.reads("m/a", "copy:new")
	m.reads("m/absent", "copy:")
}

func TestMirrorAsksARouterAfterAPauseOrASuspend(t *testing.T) {
	for name, wait := range map[string]func(*scriptedMirror){
		"pause":   func(m *scriptedMirror) { m.skip(beyondStale) },
		"suspend": func(m *scriptedMirror) { m.Suspend(beyondStale) },
	} {
		t.Run(name, func(t *testing.T) {
			m := openMirror(t, fulcrum.MirrorOptions{})
			m.reads("m/a", "copy:old")
			wait(m)
			m.expect(got("old", 1), replyError("NO_MAJORITY", "RETRY"))
			m.reads("m/a", "router:old")
			m.reads("m/a", "NO_MAJORITY")
			m.routers.locked(func() { equal(t, m.routers.reads[0].Consistency.GetLinearizable() != nil, true) })

			m.respond(proven)
			equal(t, []uint64{m.held.Hits, m.held.Lowered, m.held.Misses}, []uint64{1, 0, 2})
			m.respond(proven)
			equal(t, m.held.Hits+m.held.Misses, 0)
			m.reads("m/a", "copy:old")
		})
	}
}

func TestMirrorWaitsForAProofFromAfterItsOwnWrite(t *testing.T) {
	m := openMirror(t, fulcrum.MirrorOptions{IfUnreachable: ifUnreachable})
	m.expect(replyWritten, replyWritten, replyUnknown, replyInvalid)
	must(plain(m.client).Put(ctx, "outside", ""))
	must(m.client.Keyspace("other").Put(ctx, "m/b", nil))
	fails(t, errOf(plain(m.client).Delete(ctx, "m/a")), fulcrum.ErrUnknownOutcome)
	// These writes were certainly not applied.
	m.expect(replyInvalid, "batch_write {items {"+replyInvalid+"}}", replyInvalid)
	fails(t, errOf(plain(m.client).Put(ctx, "m/b", "")), fulcrum.ErrInvalid)
	fails(t, plain(m.client).DeleteMany(ctx, []string{"m/b"}), fulcrum.ErrInvalid)
	fails(t, m.deleteInTransaction("m/b"), fulcrum.ErrInvalid)
	m.reads("m/b", "copy:")
	equal(t, must(m.Count(ctx, fulcrum.Range{Start: "m/b"})), 0)

	// The first call was sent before the write, and the proof of the second ends before it.
	for _, response := range []string{"proven_us: 60000000", "proven_us: -60000000"} {
		m.respond(response)
		m.expect(replyError("NO_MAJORITY", "RETRY"), "scan {count: 7}")
		m.reads("m/a", "NO_MAJORITY")
		equal(t, must(m.Count(ctx, fulcrum.Range{})), 7)
	}
	m.respond(`rows {key: "m/a"}` + proven)
	m.reads("m/a", "copy:")
}

func TestMirrorServesAnOwnWriteOnceItHasTheVersionAndValueOfARouter(t *testing.T) {
	m := openMirror(t, fulcrum.MirrorOptions{})
	m.expect(replyWritten, got("new", 1), got("new", 2))
	must(plain(m.client).Put(ctx, "m/a", "new"))
	// The versions have started again after a failover.
	m.reads("m/a", "router:new")
	m.respond(row("m/a", "new", 2))
	m.reads("m/a", "router:new")
	m.reads("m/a", "copy:new")
}

func TestMirrorWaitsForATransactionWhoseLookUpFindsItLater(t *testing.T) {
	m := openMirror(t, fulcrum.MirrorOptions{})
	m.expect(replyUnknown, replyRejected, "")
	failure := fails(t, m.deleteInTransaction("m/a"), fulcrum.ErrUnknownOutcome)
	m.respond(proven)
	m.respond(proven)
	m.reads("m/a", "copy:old")

	m.expect("state: STATE_COMMITTED", "get {receipt {}}")
	equal(t, must(failure.LookUp(ctx)), true)
	m.reads("m/a", "router:")
}

func TestMirrorNeverGoesBackBehindARouter(t *testing.T) {
	reads := map[string]func(*scriptedMirror){
		"get": func(m *scriptedMirror) {
			m.expect(got("new", 5), "get {receipt {}}")
			m.reads("m/b", "router:new")
			m.reads("m/a", "router:")
		},
		"batch": func(m *scriptedMirror) {
			m.expect(`batch_get {items {missing {}} items {value {value: "new" version: 5}}}`)
			must(m.GetMany(ctx, []string{"m/a", "m/b"}))
		},
		"scan": func(m *scriptedMirror) {
			m.expect("scan {" + row("m/b", "new", 5) + "}")
			equal(m.t, scanned(m.Scan(ctx, fulcrum.Range{})), "m/b=new")
		},
	}
	for name, read := range reads {
		t.Run(name, func(t *testing.T) {
			m := openMirror(t, fulcrum.MirrorOptions{})
			m.skip(beyondStale)
			m.respond("")
			read(m)

			// The copy is young again, but it lacks what the router has shown.
			m.respond(proven)
			m.reads("m/c", "copy:")
			m.expect("get {receipt {}}", got("new", 5))
			m.reads("m/a", "router:")
			m.reads("m/b", "router:new")

			// Repeated answers do not delay the return to memory.
			m.respond(`rows {key: "m/a"}` + row("m/b", "new", 5) + proven)
			m.reads("m/a", "copy:")
			m.reads("m/b", "copy:new")
		})
	}
}

func TestMirrorExpiresNothingByItself(t *testing.T) {
	m := openMirror(t, fulcrum.MirrorOptions{})
	m.respond(`rows {key: "m/a" value {value: "renewed" version: 2 expires_at_ms: 1000}}` + proven)
	m.reads("m/a", "copy:renewed")
	equal(t, must(m.Get(ctx, "m/a")).ExpiresAt, time.UnixMilli(1000))
}

func TestMirrorServesNeitherItsOldCopyNorHalfOfTheNextAfterARejection(t *testing.T) {
	rejections := []string{"HISTORY_LOST", "COMPACTED", "UNKNOWN_KEYSPACE", "UNAUTHENTICATED", "PERMISSION_DENIED"}
	for _, code := range rejections {
		t.Run(code, func(t *testing.T) {
			t.Parallel()
			m := openMirror(t, fulcrum.MirrorOptions{IfUnreachable: ifUnreachable})
			m.respond("error " + code)
			equal(t, len(m.held.Token), 0)
			m.expect(replyError(code, "FIX_REQUEST"), replyError("NO_MAJORITY", "RETRY"))
			m.reads("m/a", code)
			m.respond(row("m/b", "new", 1))
			m.reads("m/b", "NO_MAJORITY")

			m.respond(proven)
			m.reads("m/a", "copy:")
			m.reads("m/b", "copy:new")
		})
	}
}

func TestMirrorPausesBetweenItsReloads(t *testing.T) {
	t.Parallel()
	m := openMirror(t, fulcrum.MirrorOptions{})
	var calls atomic.Int32
	m.routers.locked(func() {
		m.routers.serveMirror = func(context.Context, *pb.MirrorRequest) (*pb.MirrorResponse, error) {
			calls.Add(1)
			return nil, status.Error(codes.Unimplemented, "")
		}
	})
	m.held.result <- proven
	until(t, func() bool { return calls.Load() > 0 })
	// An error that no router of this release has sent leaves the copy alone.
	m.reads("m/a", "copy:old")

	// The chance that 10 random pauses take less than 300 ms is below 1 in 10^12.
	time.Sleep(200 * time.Millisecond)
	equal(t, calls.Load() <= 10, true)
}

func TestMirrorLowersItsLevelOnlyWithinItsLimit(t *testing.T) {
	m := openMirror(t, fulcrum.MirrorOptions{IfUnreachable: ifUnreachable})
	m.respond("silent_groups: 7")
	m.skip(beyondStale)

	// One group is down. The keys of the others stay exact, and a rejection stays an error.
	m.expect(replyError("GROUP_SILENT", "FIX_REQUEST"), "get {receipt {}}", replyRejected)
	m.reads("m/a", "lowered:old")
	m.reads("m/b", "router:")
	m.reads("m/a", "UNAUTHENTICATED")
	m.routers.locked(func() { equal(t, m.routers.reads[0].SilentGroups, []uint64{7}) })

	// After one failure without a response to the loop, reads skip the router.
	m.expect(replyError("NO_MAJORITY", "RETRY"))
	m.reads("m/a", "lowered:old")
	receipt := must(m.Get(ctx, "m/a")).Receipt
	equal(t, receipt.Achieved.GetBoundedMs(), uint64(ifUnreachable.Milliseconds()))
	equal(t, m.age() > beyondStale, true)

	m.skip(ifUnreachable)
	m.expect(replyError("NO_MAJORITY", "RETRY"))
	m.reads("m/a", "NO_MAJORITY")
	m.routers.locked(func() { equal(t, len(m.routers.reads), 5) })
}

func TestMirrorThatOutgrowsItsLimitWarnsOnceAndAsksTheRouter(t *testing.T) {
	var output bytes.Buffer
	log.SetOutput(&output)
	defer log.SetOutput(os.Stderr)

	m := openMirror(t, fulcrum.MirrorOptions{MaxBytes: 250})
	m.respond(row("m/a", "replaced", 2) + row("m/b", "", 3) + `rows {key: "m/b"}` + row("m/c", "", 4) + proven)
	m.reads("m/a", "copy:replaced")
	lifetime := m.Lifetime()
	m.held.result <- row("m/d", "", 5) + proven
	<-lifetime.Done()

	m.expect(got("new", 6), "scan {"+row("m/a", "new", 6)+"}")
	m.reads("m/a", "router:new")
	equal(t, scanned(m.Scan(ctx, fulcrum.Range{})), "m/a=new")
	equal(t, strings.Count(output.String(), "outgrown MaxBytes"), 1)
}

func TestMirrorFailsAtTheStart(t *testing.T) {
	const valid = time.Second
	old, _ := scripted(t)
	for text, options := range map[string]fulcrum.MirrorOptions{
		"at least time.Second": {MaxStale: 999 * time.Millisecond},
		"at least MaxStale":    {MaxStale: 2 * valid, IfUnreachable: valid},
		"upgrade the cluster":  {MaxStale: valid},
	} {
		failure := fails(t, errOf(plain(old).Mirror(ctx, options)), fulcrum.ErrInvalid)
		equal(t, strings.Contains(failure.Error(), text), true)
	}

	m := newScriptedMirror(t)
	opened := inBackground(func() error {
		return errOf(plain(m.client).Mirror(ctx, fulcrum.MirrorOptions{MaxStale: valid, MaxBytes: 100}))
	})
	(<-m.calls).result <- row("a", "", 1)
	equal(t, strings.Contains(fails(t, opened(), fulcrum.ErrInvalid).Error(), "more than MaxBytes (100)"), true)
}

func TestMirrorEndsWithCloseItsClientOrItsLastReference(t *testing.T) {
	closed, ofClosedClient := openMirror(t, fulcrum.MirrorOptions{}), openMirror(t, fulcrum.MirrorOptions{})
	check(closed.Close())
	check(ofClosedClient.client.Close())
	for _, m := range []*scriptedMirror{closed, ofClosedClient} {
		m.reads("m/a", "INVALID")
		<-m.held.ctx.Done()
	}

	forgotten := openMirror(t, fulcrum.MirrorOptions{})
	lifetime := forgotten.Lifetime()
	forgotten.Mirror = nil
	until(t, func() bool {
		runtime.GC()
		return lifetime.Err() != nil
	})
}
