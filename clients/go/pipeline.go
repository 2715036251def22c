package fulcrum

import (
	"context"
	"encoding/hex"
	"math"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	// A message has at most this many calls, and this many bytes unless it has only one call.
	messageCalls = 1024
	messageBytes = 256 << 10
	// callOverhead bounds the bytes that a stream adds to each call.
	callOverhead = 32
	// gRPC puts this many bytes before each message.
	messagePrefixBytes = 5
	// Routers reject requests with more than 8 MiB of keys and values. A message above 16 MiB would end the stream.
	requestMaxBytes = 12 << 20
	// wireTimeoutMax is the longest deadline that routers accept.
	wireTimeoutMax = time.Minute

	// A stream takes calls for this long and up to this size, and a new one then follows. Proxies limit the size of a
	// request and its idle time, and treat the whole stream as one request.
	streamLifetime = 10 * time.Second
	streamBytes    = 1 << 20
	// pipelineStreams limits the streams with calls in flight, so that a busy router still slows the client down.
	pipelineStreams = 64
)

type (
	keyPipeline         = pipeline[keyAnswer]
	transactionPipeline = pipeline[*pb.TransactionAnswer]
)

type answer interface {
	GetId() uint64
	GetError() *pb.Error
}

// pipeline sends the concurrent calls of all goroutines on one stream, many in each message.
type pipeline[A answer] struct {
	router        *router
	method        string
	deadlineField protowire.Number
	decode        func(*answerDecoder, []byte) (A, error)

	start sync.Once
	queue chan *pendingCall[A]
	// callers counts the goroutines in send.
	callers atomic.Int32
	// spareCalls has each *pendingCall that was answered. After a failure, the writer may still hold the call.
	spareCalls sync.Pool
}

func newRouter(to *target) *router {
	r := &router{target: to, idTurn: make(chan struct{}, 1)}
	r.users.Store(1)
	r.lifetime, r.end = context.WithCancel(to.client.lifetime)
	r.keys = &keyPipeline{
		router: r, method: "Kv/Pipeline", deadlineField: 5,
		decode: (*answerDecoder).keyAnswer,
	}
	r.transactions = &transactionPipeline{
		router: r, method: "Transactions/Pipeline", deadlineField: 4,
		decode: (*answerDecoder).transactionAnswer,
	}
	return r
}

// pendingCall is one attempt of a call.
type pendingCall[A answer] struct {
	// request is the encoded call without its id and deadline.
	request  []byte
	deadline time.Time
	// isClaimed is set by the writer before it sends the call, or by the caller to prevent that.
	isClaimed atomic.Bool

	// timer runs if the context of the call has no timer of its own.
	timer *time.Timer
	// done receives true when answer or err is set, and false from the timer. It has room for both.
	done   chan bool
	answer A
	err    error
}

func newPendingCall[A answer]() any {
	done := make(chan bool, 2)
	timer := time.AfterFunc(math.MaxInt64, func() { done <- false })
	timer.Stop()
	return &pendingCall[A]{timer: timer, done: done}
}

func (c *pendingCall[A]) fail(err error) {
	c.err = err
	c.done <- true
}

// encode runs in the caller's goroutine. An oversized call thus fails alone, and the caller can reuse its buffers.
func encode(request proto.Message) ([]byte, error) {
	encoded, err := proto.Marshal(request)
	if err != nil {
		return nil, invalid("cannot encode the request: %v", err)
	}
	return encoded, checkSize(encoded)
}

func checkSize(request []byte) error {
	if len(request) > requestMaxBytes {
		return invalid("the request exceeds 12 MiB; split it")
	}
	return nil
}

// traceOf returns the field `trace` for a traceparent header. It is empty unless the span is recorded.
func traceOf(parent string) []byte {
	if !strings.HasPrefix(parent, "00-") {
		return nil
	}
	trace, err := hex.DecodeString(strings.ReplaceAll(parent[3:], "-", ""))
	if err != nil || len(trace) != 25 || trace[24]&1 == 0 {
		return nil
	}
	return trace
}

// send makes one attempt of a call. The context must have a deadline.
func (p *pipeline[A]) send(ctx context.Context, request []byte) (none A, _ error) {
	p.start.Do(func() {
		p.queue = make(chan *pendingCall[A], messageCalls)
		p.spareCalls.New = newPendingCall[A]
		go p.write(p.router.lifetime)
	})

	p.callers.Add(1)
	defer p.callers.Add(-1)

	call := p.spareCalls.Get().(*pendingCall[A])
	call.request = request
	call.deadline, _ = ctx.Deadline()
	limited, needsTimer := ctx.(*limitedContext)
	if needsTimer {
		ctx = limited.Context
		call.timer.Reset(time.Until(call.deadline))
	}
	isDone := p.await(ctx, call)
	hasExpired := needsTimer && !call.timer.Stop()

	switch {
	case !isDone && call.isClaimed.CompareAndSwap(false, true):
		return none, unreachable(p.router.address + ": no connection took the request in time")
	case !isDone:
		return none, unknownOutcome("%s: no response in time", p.router.address)
	case call.err != nil || hasExpired:
		return call.answer, call.err
	}

	answer := call.answer
	*call = pendingCall[A]{timer: call.timer, done: call.done}
	p.spareCalls.Put(call)
	return answer, nil
}

// await queues a call, and reports whether the call was done before its timer and the end of ctx.
func (p *pipeline[A]) await(ctx context.Context, call *pendingCall[A]) bool {
	lifetime := p.router.lifetime
	select {
	case p.queue <- call:
	default:
		select {
		case p.queue <- call:
		case <-call.done:
			return false
		case <-ctx.Done():
		case <-lifetime.Done():
		}
	}

	// The writer of a closed client may have ended before the call was in the queue.
	if lifetime.Err() != nil {
		return false
	}
	if ctx.Done() == nil {
		return <-call.done
	}
	select {
	case isDone := <-call.done:
		return isDone
	case <-ctx.Done():
		return false
	}
}

// write sends the queued calls until the client is closed, or has left the router.
func (p *pipeline[A]) write(lifetime context.Context) {
	w := pipelineWriter[A]{pipeline: p, expiry: time.NewTimer(streamLifetime)}
	w.openStreams = make(chan struct{}, pipelineStreams)
	for {
		select {
		case call := <-p.queue:
			// One response wakes many callers. Their next calls join this message if they run first. A single caller
			// would only pay for the thread that the scheduler wakes.
			if p.callers.Load() > 1 {
				runtime.Gosched()
			}
			w.add(lifetime, call)
			for range len(p.queue) {
				w.add(lifetime, <-p.queue)
			}
			w.flush(lifetime)
		case <-w.expiry.C:
			w.retire()
		case <-lifetime.Done():
			for len(p.queue) > 0 {
				(<-p.queue).fail(clientClosed())
			}
			return
		}
	}
}

// pipelineWriter is the state of the goroutine that sends.
type pipelineWriter[A answer] struct {
	*pipeline[A]
	batch      []*pendingCall[A]
	batchBytes int

	stream    *pipelineStream[A]
	sentBytes int
	expiry    *time.Timer
	// openStreams has one item for each stream that has not ended.
	openStreams chan struct{}
}

func (w *pipelineWriter[A]) add(lifetime context.Context, call *pendingCall[A]) {
	size := len(call.request) + callOverhead
	if len(w.batch) == messageCalls || (len(w.batch) > 0 && w.batchBytes+size > messageBytes) {
		w.flush(lifetime)
	}
	w.batch = append(w.batch, call)
	w.batchBytes += size
}

// flush sends the batch as one message.
func (w *pipelineWriter[A]) flush(lifetime context.Context) {
	batch, size := w.batch, w.batchBytes
	w.batch, w.batchBytes = make([]*pendingCall[A], 0, len(batch)), 0
	if w.stream != nil && (w.stream.takesNoCalls.Load() || w.sentBytes+size > streamBytes) {
		w.retire()
	}

	encoder := callEncoder{deadlineField: w.deadlineField, now: time.Now(), message: make([]byte, 0, size)}
	isOversized := size > streamBytes
	if w.stream == nil {
		// With the length of an oversized request, a proxy can reject it before the router has seen any of it.
		var headers []string
		if isOversized {
			measured := encoder
			measured.add(1, batch[0].request, batch[0].deadline)
			headers = []string{"content-length", strconv.Itoa(messagePrefixBytes + len(measured.message))}
		}
		if err := w.open(lifetime, headers); err != nil {
			failAll(batch, err)
			return
		}
	}

	// The reader reports a failure of the stream.
	if w.stream.register(batch, &encoder); len(encoder.message) > 0 {
		w.sentBytes += size
		_ = w.stream.SendMsg(encoder.message)
	}
	if isOversized {
		w.retire()
	}
}

func (w *pipelineWriter[A]) open(lifetime context.Context, headers []string) error {
	// Each stream ends with the client at the latest.
	w.openStreams <- struct{}{}
	opened, err := w.router.open(lifetime, w.method, headers...)
	if err != nil {
		<-w.openStreams
		return err
	}

	s := &pipelineStream[A]{stream: opened, inFlight: map[uint64]*pendingCall[A]{}}
	w.stream, w.sentBytes = s, 0
	w.expiry.Reset(streamLifetime)
	go func() {
		s.read(w.decode)
		<-w.openStreams
	}()
	return nil
}

// retire sends no more on the stream. The router answers the calls in flight, and then ends it.
func (w *pipelineWriter[A]) retire() {
	if w.stream != nil {
		_ = w.stream.CloseSend()
		w.stream = nil
	}
}

func failAll[A answer](calls []*pendingCall[A], err error) {
	for _, call := range calls {
		call.fail(err)
	}
}

// callEncoder builds one message.
type callEncoder struct {
	deadlineField protowire.Number
	now           time.Time
	message       []byte
}

func (e *callEncoder) add(id uint64, request []byte, deadline time.Time) {
	// The value 0 would select the router's default.
	timeoutMs := max(min(deadline.Sub(e.now), wireTimeoutMax).Milliseconds(), 1)
	header := appendNumber(make([]byte, 0, callOverhead), idField, id)
	header = appendNumber(header, e.deadlineField, uint64(timeoutMs))

	e.message = protowire.AppendTag(e.message, itemsField, protowire.BytesType)
	e.message = protowire.AppendVarint(e.message, uint64(len(header)+len(request)))
	e.message = append(append(e.message, header...), request...)
}

// pipelineStream matches the answers of one stream to its calls.
type pipelineStream[A answer] struct {
	*stream
	// takesNoCalls is set when the stream has ended, or the router is retiring it.
	takesNoCalls atomic.Bool

	mu       sync.Mutex
	inFlight map[uint64]*pendingCall[A]
	lastID   uint64
	// unsentErr is the error of calls that arrive after the end.
	unsentErr error
}

// register gives an id to each call that its caller still waits for, and adds it to the message.
func (s *pipelineStream[A]) register(calls []*pendingCall[A], encoder *callEncoder) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unsentErr != nil {
		failAll(calls, s.unsentErr)
		return
	}

	for _, call := range calls {
		if call.isClaimed.CompareAndSwap(false, true) {
			s.lastID++
			s.inFlight[s.lastID] = call
			s.link.unanswered.Add(int64(len(call.request)))
			encoder.add(s.lastID, call.request, call.deadline)
		}
	}
}

func (s *pipelineStream[A]) read(decode func(*answerDecoder, []byte) (A, error)) {
	defer s.close()
	var decoder answerDecoder
	var answers []A
	var buffer []byte
	receive := func(data mem.BufferSlice) error {
		// The pool of gRPC would clear 1 MiB for each message above 32 KiB.
		message := slices.Grow(buffer, data.Len())[:data.Len()]
		if data.CopyTo(message) <= messageBytes {
			buffer = message[:0]
		}

		return eachItem(message, func(item fields) error {
			answer, err := decode(&decoder, item)
			answers = append(answers, answer)
			return err
		})
	}

	for {
		if err := s.RecvMsg(receive); err != nil {
			s.end(s.failure(err))
			return
		}
		s.deliver(answers)
		clear(answers)
		answers = answers[:0]
	}
}

func (s *pipelineStream[A]) deliver(answers []A) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, each := range answers {
		call := s.inFlight[each.GetId()]
		if call == nil {
			continue
		}
		delete(s.inFlight, each.GetId())
		s.link.unanswered.Add(-int64(len(call.request)))

		call.answer = each
		if details := each.GetError(); details != nil {
			call.err = s.retryIfTokenChanged(errorOf(details))
			if details.Code == "RECONNECT" {
				s.takesNoCalls.Store(true)
			}
		}
		call.done <- true
	}
}

// end fails the calls in flight. The status does not show which of them ran, unless the router rejected or retired
// the stream.
func (s *pipelineStream[A]) end(failure *Error) {
	headers, _ := s.Header()
	sentErr, unsentErr := unknownOutcome("%s", failure.message), unreachable(failure.message)
	if failure.Code == "RECONNECT" || (headers == nil && failure.NothingApplied()) {
		sentErr, unsentErr = failure, failure
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.takesNoCalls.Store(true)
	s.unsentErr = unsentErr
	for _, call := range s.inFlight {
		s.link.unanswered.Add(-int64(len(call.request)))
		call.fail(sentErr)
	}
	s.inFlight = nil
}
