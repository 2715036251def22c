package fulcrum_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
)

// The responses of a script, in the text format of protobuf.
const (
	replyBusy      = `error {code: "OVERLOADED" action: ERROR_ACTION_RETRY}`
	replyStopped   = `error {code: "STOPPED" action: ERROR_ACTION_RETRY}`
	replyUnknown   = `error {code: "UNKNOWN" action: ERROR_ACTION_CHECK_OUTCOME}`
	replyExpired   = `error {code: "OUTCOME_EXPIRED" action: ERROR_ACTION_FIX_REQUEST}`
	replyAborted   = `error {code: "ABORTED" action: ERROR_ACTION_RESTART_TRANSACTION}`
	replyRejected  = `error {code: "UNAUTHENTICATED" action: ERROR_ACTION_FIX_REQUEST}`
	replyGot       = `get {value {}}`
	replyWritten   = `write {outcome {applied {}}}`
	replyRead      = `read {observed {value {}}}`
	replyCommitted = `commit {committed {}}`
	// replyLost ends the stream without a response.
	replyLost = "lost"
	// replyRetired ends the stream with the status RECONNECT.
	replyRetired = "retired"
)

// scriptedRouters gives each request the next response of a script, and records its history.
type scriptedRouters struct {
	mu        sync.Mutex
	script    []string
	histories []*pb.CallHistory
	batches   []*pb.BatchGetRequest
	// snapshotCalls has each KeepSnapshot and EndSnapshot, as in "keep TOKEN".
	snapshotCalls []string
	// watchStarts has the field current_after of each watch.
	watchStarts []string
	// reads has the options of each get.
	reads []*pb.ReadOptions
	// serveMirror returns the response to a call of Kv.Mirror.
	serveMirror func(context.Context, *pb.MirrorRequest) (*pb.MirrorResponse, error)

	addresses []string
	arrivals  []arrival
	// idRequests has the router of each OpenSession, and idFields has further fields of its response.
	idRequests []int
	idFields   string
}

// arrival is an operation of Kv.Pipeline. A put has an idempotency key.
type arrival struct {
	router           int
	connection       string
	client, sequence uint64
}

func (s *scriptedRouters) arrivalOf(stream grpc.ServerStream, key *pb.IdempotencyKey) arrival {
	from, _ := peer.FromContext(stream.Context())
	router := slices.Index(s.addresses, from.LocalAddr.String())
	return arrival{router, fmt.Sprint(router, from.Addr), key.GetClient(), key.GetSequence()}
}

func (s *scriptedRouters) locked(access func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	access()
}

func scripted(t *testing.T, script ...string) (*fulcrum.Client, *scriptedRouters) {
	return scriptedAt(t, "A,B", script...)
}

// In listed, the letters A and B stand for the addresses of the two servers.
func scriptedAt(t *testing.T, listed string, script ...string) (*fulcrum.Client, *scriptedRouters) {
	routers := &scriptedRouters{script: script}
	server := grpc.NewServer(grpc.UnknownServiceHandler(routers.serve))
	t.Cleanup(server.Stop)

	var addresses []string
	for range 2 {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		addresses = append(addresses, listener.Addr().String())
		go server.Serve(listener)
	}
	routers.locked(func() { routers.addresses = addresses })
	listed = strings.NewReplacer("A", addresses[0], "B", addresses[1]).Replace(listed)
	return connect(t, fulcrum.Config{Routers: strings.Split(listed, ",")}), routers
}

func (s *scriptedRouters) next(history *pb.CallHistory) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.histories = append(s.histories, history)
	return s.script[len(s.histories)-1]
}

func (s *scriptedRouters) states() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	names := slices.Repeat([]string{"none"}, len(s.histories))
	for index, history := range s.histories {
		if history != nil {
			names[index] = strings.TrimPrefix(history.State.String(), "STATE_")
		}
	}
	return strings.Join(names, " ")
}

func reply(stream grpc.ServerStream, message proto.Message, text string) {
	check(prototext.Unmarshal([]byte(text), message))
	_ = stream.SendMsg(message)
}

func (s *scriptedRouters) serve(_ any, stream grpc.ServerStream) error {
	switch method, _ := grpc.MethodFromServerStream(stream); strings.TrimPrefix(method, "/fulcrum.v1.") {
	case "Kv/OpenSession":
		s.locked(func() {
			s.idRequests = append(s.idRequests, s.arrivalOf(stream, nil).router)
			reply(stream, &pb.OpenSessionResponse{}, fmt.Sprintf("client: %d %s", len(s.idRequests), s.idFields))
		})
	case "Admin/GetKeyspace":
		reply(stream, &pb.Keyspace{}, "options {mode: MODE_SYNC} may_repeat_puts: true")
	case "Kv/KeepSnapshot":
		return s.serveSnapshotCall(stream, "keep ", &pb.KeepSnapshotRequest{})
	case "Kv/EndSnapshot":
		return s.serveSnapshotCall(stream, "end ", &pb.EndSnapshotRequest{})
	case "Kv/Mirror":
		return s.serveMirrorCall(stream)
	case "Kv/Watch":
		return s.serveWatch(stream)
	case "Kv/Scan":
		return s.serveSingle(stream, &pb.ScanPage{})
	case "Transactions/GetOutcome":
		return s.serveSingle(stream, &pb.TransactionOutcomeResponse{})
	case "Kv/Pipeline":
		return s.serveKeys(stream)
	case "Transactions/Pipeline":
		for request := new(pb.TransactionPipelineRequest); stream.RecvMsg(request) == nil; {
			for _, call := range request.Calls {
				reply(stream, &pb.TransactionPipelineResponse{}, answerText(call.Id, s.next(call.History)))
			}
		}
	}
	return nil
}

func (s *scriptedRouters) serveMirrorCall(stream grpc.ServerStream) error {
	request := &pb.MirrorRequest{}
	if err := stream.RecvMsg(request); err != nil {
		return err
	}
	s.mu.Lock()
	serve := s.serveMirror
	s.mu.Unlock()
	if serve == nil {
		return status.Error(codes.Unimplemented, "")
	}
	response, err := serve(stream.Context(), request)
	if err != nil {
		return err
	}
	return stream.SendMsg(response)
}

// serveWatch sends each line of its response as a message, except for the last one, which is the code of the error.
func (s *scriptedRouters) serveWatch(stream grpc.ServerStream) error {
	request := &pb.WatchRequest{}
	if err := stream.RecvMsg(request); err != nil {
		return err
	}
	s.locked(func() { s.watchStarts = append(s.watchStarts, string(request.CurrentAfter)) })
	lines := strings.Split(s.next(nil), "\n")
	for _, line := range lines[:len(lines)-1] {
		reply(stream, &pb.WatchResponse{}, line)
	}
	details := &pb.Error{Code: lines[len(lines)-1], Action: pb.ErrorAction_ERROR_ACTION_FIX_REQUEST}
	if details.Code == "OVERLOADED" {
		return transientStatus(details.Code)
	}
	return must(status.New(codes.FailedPrecondition, "scripted").WithDetails(details)).Err()
}

// serveSnapshotCall fails, which no read may notice.
func (s *scriptedRouters) serveSnapshotCall(
	stream grpc.ServerStream, verb string, request interface{ GetSnapshot() []byte },
) error {
	if err := stream.RecvMsg(request); err != nil {
		return err
	}
	s.locked(func() { s.snapshotCalls = append(s.snapshotCalls, verb+string(request.GetSnapshot())) })
	return status.Error(codes.InvalidArgument, "scripted")
}

func (s *scriptedRouters) serveSingle(stream grpc.ServerStream, response proto.Message) error {
	var history *pb.CallHistory
	for _, header := range metadata.ValueFromIncomingContext(stream.Context(), "fulcrum-call-bin") {
		history = &pb.CallHistory{}
		check(proto.Unmarshal([]byte(header), history))
	}
	if text := s.next(history); text != replyBusy {
		reply(stream, response, text)
	}
	return transientStatus("OVERLOADED")
}

func transientStatus(code string) error {
	details := &pb.Error{Code: code, Action: pb.ErrorAction_ERROR_ACTION_RETRY}
	return must(status.New(codes.Unavailable, "scripted").WithDetails(details)).Err()
}

func (s *scriptedRouters) serveKeys(stream grpc.ServerStream) error {
	_ = stream.SendHeader(nil)
	for request := new(pb.PipelineRequest); stream.RecvMsg(request) == nil; {
		for _, op := range request.Ops {
			s.locked(func() { s.arrivals = append(s.arrivals, s.arrivalOf(stream, op.GetPut().GetIdempotency())) })
			if get := op.GetGet(); get != nil {
				s.locked(func() { s.reads = append(s.reads, get.Options) })
			}
			if batch := op.GetBatchGet(); batch != nil {
				s.locked(func() { s.batches = append(s.batches, batch) })
			}
			switch answer := s.next(op.History); answer {
			case replyLost:
				return nil
			case replyRetired:
				return transientStatus("RECONNECT")
			default:
				reply(stream, &pb.PipelineResponse{}, answerText(op.Id, answer))
			}
		}
	}
	return nil
}

func answerText(id uint64, answer string) string {
	return fmt.Sprintf("answers {id: %d %s}", id, answer)
}

func TestRetriesCarryTheLastResponseOfAnyRouter(t *testing.T) {
	client, routers := scripted(t, replyLost, replyStopped, replyUnknown, replyLost, replyGot, replyGot)
	must(plain(client).Get(ctx, "key"))
	must(plain(client).Get(ctx, "key"))
	equal(t, routers.states(), "none UNSPECIFIED UNSPECIFIED FAILED FAILED none")
	// The four pauses take at least 37 ms.
	equal(t, routers.histories[4].ElapsedUs > 37_000, true)
}

func TestWriteStaysOneCallUnderANewID(t *testing.T) {
	client, routers := scripted(t, replyBusy, replyExpired, replyWritten)
	must(plain(client).Put(ctx, "key", ""))
	equal(t, routers.states(), "none FAILED ANSWERED")
}

func TestLaterPagesOmitTheTimeOfTheApplication(t *testing.T) {
	const page = `rows {key: "key" value {}} resume_token: "1"`
	client, routers := scripted(t, "scan {"+page+"}", page, replyBusy, "")
	var askedAt time.Time
	for _, err := range plain(client).Scan(ctx, fulcrum.Range{}) {
		check(err)
		time.Sleep(100 * time.Millisecond)
		askedAt = time.Now()
	}
	equal(t, routers.states(), "none ANSWERED ANSWERED FAILED")
	equal(t, int64(routers.histories[2].ElapsedUs) <= time.Since(askedAt).Microseconds(), true)
}

func TestPartsAndRepeatedItemsOfABatchAreOneCall(t *testing.T) {
	items := strings.Repeat("items {"+replyBusy+"}", 2) + strings.Repeat("items {}", 1022)
	repeated := "batch_get {items {} items {}}"
	client, routers := scripted(t, "batch_get {"+items+"receipts {}}", repeated, "batch_get {items {}}")
	must(plain(client).GetMany(ctx, numbered("", 1025)))
	equal(t, routers.states(), "none FAILED ANSWERED")
}

func TestBatchWithAFinalFailureDoesNotRecover(t *testing.T) {
	client, routers := scripted(t, "batch_write {items {"+replyBusy+"} items {"+replyUnknown+"}}", replyWritten)
	fails(t, plain(client).PutMany(ctx, map[string]string{"1": "", "2": ""}), fulcrum.ErrIncomplete)
	equal(t, routers.states(), "none CONCURRENT")
}

func TestTransactionHasOneHistoryOverAllRuns(t *testing.T) {
	client, routers := scripted(t, replyRead, replyAborted, replyRead, replyCommitted)
	name := "first"
	check(client.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		must(client.Keyspace(name).In(tx).Get(ctx, "key"))
		name = "second"
		plain(client).In(tx).Put("key", "")
		return nil
	}))

	equal(t, routers.states(), "UNSPECIFIED ANSWERED FAILED ANSWERED")
	for index, attempt := range []uint32{1, 1, 2, 2} {
		equal(t, routers.histories[index].TransactionAttempt, attempt)
		equal(t, routers.histories[index].Keyspace, "first")
	}
}

func TestOnlyTheAutomaticLookupCarriesTheHistoryAndLeavesItsState(t *testing.T) {
	client, routers := scripted(t,
		replyUnknown, replyRejected, "state: STATE_ABORTED",
		replyExpired, replyBusy, "state: STATE_UNSPECIFIED",
		"state: STATE_COMMITTED")
	err := client.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error {
		client.Keyspace("first").In(tx).Put("key", nil)
		return nil
	})
	var unknown *fulcrum.Error
	equal(t, errors.As(err, &unknown), true)
	equal(t, must(unknown.LookUp(ctx)), true)

	equal(t, routers.states(), "UNSPECIFIED FAILED FAILED FAILED ANSWERED ANSWERED none")
	retry := routers.histories[5]
	equal(t, retry.GetKeyspace(), "first")
	equal(t, retry.GetTransactionAttempt(), uint32(2))
	equal(t, retry.GetElapsedUs() > routers.histories[4].GetElapsedUs(), true)
}
