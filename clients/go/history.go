package fulcrum

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	historyHeader = "fulcrum-call-bin"

	stateNoResponse = pb.CallHistory_STATE_UNSPECIFIED
	stateAnswered   = pb.CallHistory_STATE_ANSWERED
	stateFailed     = pb.CallHistory_STATE_FAILED
	stateConcurrent = pb.CallHistory_STATE_CONCURRENT
)

// history lets routers count a call once, however many requests it needs. All requests of the call share it. It is nil
// for a call that routers do not count.
type history struct {
	begunAt            time.Time
	transactionAttempt uint32
	// keyspace is the keyspace in which a transaction counts.
	keyspace string
	// One request at a time takes the state, and leaves stateConcurrent in its place. Each change thus counts once.
	state   atomic.Int32
	hasSent atomic.Bool
}

func newHistory() *history { return &history{begunAt: time.Now()} }

// beginRequest returns the state for endRequest, and the encoded CallHistory that the request carries, or nil.
func (h *history) beginRequest() (pb.CallHistory_State, []byte) {
	if h == nil {
		return stateNoResponse, nil
	}
	taken := pb.CallHistory_State(h.state.Swap(int32(stateConcurrent)))
	if taken == stateNoResponse && h.transactionAttempt == 0 && !h.hasSent.Swap(true) {
		return taken, nil
	}
	return taken, h.encode(taken)
}

// lookUpHeaders carries the history and leaves its state. Routers count a lookup only if the transaction has committed.
func (h *history) lookUpHeaders() []string {
	if h == nil {
		return nil
	}
	return []string{historyHeader, string(h.encode(pb.CallHistory_State(h.state.Load())))}
}

func (h *history) encode(state pb.CallHistory_State) []byte {
	// Only the name of the keyspace can fail to encode, and the request has that name too.
	encoded, _ := proto.Marshal(&pb.CallHistory{
		ElapsedUs: uint64(time.Since(h.begunAt).Microseconds()), State: state,
		TransactionAttempt: h.transactionAttempt, Keyspace: h.keyspace,
	})
	return encoded
}

func (h *history) endRequest(taken, result pb.CallHistory_State) {
	if h != nil && taken != stateConcurrent {
		h.state.Store(int32(cmp.Or(result, taken)))
	}
}

// keepFailed records that a part of a batch has failed for good. Answers to other parts must not count as a recovery.
func (h *history) keepFailed() {
	h.state.CompareAndSwap(int32(stateFailed), int32(stateConcurrent))
}

// withHistory adds the field to a copy of the request, because the writer may still hold an earlier attempt.
func withHistory(request []byte, field protowire.Number, encoded []byte) []byte {
	if encoded == nil {
		return request
	}
	return appendField(slices.Clip(request), field, encoded)
}

func stateAfter(err error) pb.CallHistory_State {
	if err == nil {
		return stateAnswered
	}
	return stateAfterError(asError(err).details)
}

// stateAfterError follows the routers, which count an error of the caller as an answer. No router's metrics keep a
// request that ends with STOPPED, RECONNECT or UNAUTHENTICATED.
func stateAfterError(details *pb.Error) pb.CallHistory_State {
	switch {
	case details == nil || details.Code == "STOPPED" || details.Code == "RECONNECT" || details.Code == "UNAUTHENTICATED":
		return stateNoResponse
	case details.Action == pb.ErrorAction_ERROR_ACTION_FIX_REQUEST:
		return stateAnswered
	default:
		return stateFailed
	}
}

// firstKeyspace returns the keyspace in which a transaction with this first request counts.
func firstKeyspace(call *pb.TransactionCall) string {
	read := call.GetRead()
	commit := call.GetCommit()
	switch {
	case len(read.GetKeys()) > 0:
		return read.Keys[0].Keyspace
	case len(read.GetRanges()) > 0:
		return read.Ranges[0].Keyspace
	case len(commit.GetWrites()) > 0:
		return commit.Writes[0].Keyspace
	case len(commit.GetConditions()) > 0:
		return commit.Conditions[0].Keyspace
	case len(commit.GetFences()) > 0:
		return commit.Fences[0].Keyspace
	default:
		return ""
	}
}
