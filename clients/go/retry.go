package fulcrum

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
)

var (
	// The routers have already waited for replicas before they return these errors.
	finalCodes = []string{"NOT_ENOUGH_REPLICAS", "NO_MAJORITY", "AWAITS_NODES", "NO_QUORUM"}
	// Groups store these errors as the outcome of a request, so they also settle its earlier attempts.
	outcomeCodes = []string{"ABORTED", "NOT_INCREMENTED"}
	// These errors reject an idempotency key. A write that is not in doubt can start again under a new client id.
	newIDCodes = []string{"OUTCOME_EXPIRED", "IDEMPOTENCY_KEY_REUSED"}
)

const (
	firstPause   = 5 * time.Millisecond
	longestPause = 200 * time.Millisecond
	// An error within timeoutMargin of the deadline is a timeout. Routers reserve that time for their response.
	timeoutMargin = 50 * time.Millisecond
	// Routers report the progress of a watch within 10 s. Behind a proxy that answers health checks, only this limit
	// shows a frozen router. It applies once until the next progress, so that a slow message still arrives.
	watchSilenceLimit = 12 * time.Second
)

// sleep waits for the duration or the end of ctx, and reports whether ctx is still alive.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// backOff is like sleep, after this many failed attempts. The pause is random, so that clients do not retry together.
func backOff(ctx context.Context, failures int) bool {
	limit := min(firstPause<<min(failures-1, 10), longestPause)
	return sleep(ctx, limit/2+rand.N(limit/2))
}

func isAlmostOver(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) <= timeoutMargin
}

// retries has the failed attempts of one request. After an attempt that may have been applied, later errors prove
// nothing.
type retries struct {
	// A write has mayRepeat, which decides whether to send it again after an attempt with an unknown outcome.
	mayRepeat      func(context.Context) bool
	isInDoubt      bool
	failures       int
	hasReconnected bool
	// first and latest are the transient errors that tell most.
	first, latest *Error
}

func always(context.Context) bool { return true }
func never(context.Context) bool  { return false }

// after waits until the next attempt is due, or returns the request's final error.
func (r *retries) after(ctx context.Context, failure *Error) error {
	if failure.Code == "RECONNECT" && !r.hasReconnected && ctx.Err() == nil {
		r.hasReconnected = true
		return nil
	}

	isLost := failure.Code == "UNKNOWN"
	r.isInDoubt = r.isInDoubt || (isLost && r.mayRepeat != nil)
	isTransient := failure.kind == ErrUnavailable && !slices.Contains(finalCodes, failure.Code)
	if !isLost && !isTransient {
		return r.final(failure)
	}

	// The last attempt often just runs out of time, so the one before it tells more.
	isTimeout := isAlmostOver(ctx) || failure.Code == "DEADLINE_EXCEEDED"
	r.first = cmp.Or(r.first, failure)
	if !isTimeout || r.latest == nil {
		r.latest = failure
	}

	// An attempt without time for its response could only turn a certain outcome into an unknown one.
	r.failures++
	if backOff(ctx, r.failures) && isAlmostOver(ctx) {
		<-ctx.Done()
	}
	isAllowed := !isLost || r.mayRepeat == nil || r.mayRepeat(ctx)
	if ctx.Err() == nil && isAllowed {
		return nil
	}

	// Concurrent calls can share an error.
	last := *r.latest
	if ctx.Err() == context.Canceled {
		last = *interrupted(ctx)
	}
	return r.final(last.causedBy(ctx.Err()))
}

// final returns the error for the caller. It states what all attempts together may have applied, and the first cause.
func (r *retries) final(last *Error) *Error {
	final := *last
	if r.isInDoubt && !slices.Contains(outcomeCodes, last.Code) {
		final = *unknownOutcome("the request may have been applied (%s); check that before a retry", summary(last))
	} else if last.Code == "UNKNOWN" {
		final = *unreachable(last.message)
	}

	if r.first != nil && summary(r.first) != summary(last) && last.Code != "CANCELLED" {
		final.message += "; the first attempt failed with: " + summary(r.first)
	}
	return final.causedBy(last.cause)
}

// summary returns the part of a message that says what failed.
func summary(failure *Error) string {
	text, _, _ := strings.Cut(failure.message, "; ")
	return text
}

// call repeats attempt until it succeeds or fails for good, or until ctx ends.
func (c *Client) call(ctx context.Context, r *retries, attempt func(*router) error) error {
	if ctx.Err() != nil {
		return r.final(interrupted(ctx))
	}

	for c.lifetime.Err() == nil {
		current := c.routers.hold()
		err := attempt(current)
		current.release()
		if err == nil {
			return nil
		}

		failure := asError(err)
		c.routers.observe(ctx, current, failure.Code)
		if err := r.after(ctx, failure); err != nil {
			return err
		}
	}
	return r.final(clientClosed())
}

// resumable is a call with one request. After a failure, it sends the request again. Its user keeps the position in the
// request up to date, and must call close.
type resumable struct {
	// lifetime ends the stream. The router receives its deadline.
	lifetime context.Context
	method   string
	request  proto.Message
	history  *history
	stream   *stream
	// cancel ends the current stream. It is nil before the first attempt.
	cancel context.CancelFunc
}

// next receives the next response before ctx ends.
func (s *resumable) next(ctx context.Context, c *Client, r *retries, response proto.Message) error {
	if s.stream != nil && ctx.Err() == nil && c.lifetime.Err() == nil {
		// The client may have left the router of the stream, so a failure must not count against the current one.
		from := s.stream.router
		err := s.receiveMore(ctx, r, response)
		if err == nil {
			return nil
		}
		c.routers.observe(ctx, from, asError(err).Code)
		if err := r.after(ctx, asError(err)); err != nil {
			return err
		}
	}

	// Routers count only the first response of a stream.
	return c.call(ctx, r, func(current *router) error {
		taken, encoded := s.history.beginRequest()
		var headers []string
		if encoded != nil {
			headers = []string{historyHeader, string(encoded)}
		}
		err := s.attempt(ctx, current, response, headers...)
		s.history.endRequest(taken, stateAfter(err))
		return err
	})
}

// receiveMore continues the open stream.
func (s *resumable) receiveMore(ctx context.Context, r *retries, response proto.Message) error {
	from := s.stream.router
	isWatch := s.method == watchMethod
	if isWatch && from.client.routers.hasReturnedFrom(from) {
		s.close()
		return retired(from.address)
	}
	if isWatch && r.failures == 0 {
		limited, cancel := context.WithTimeout(ctx, watchSilenceLimit)
		defer cancel()
		ctx = limited
	}
	return s.attempt(ctx, from, response)
}

func (s *resumable) attempt(ctx context.Context, current *router, response proto.Message, headers ...string) error {
	var streamCtx context.Context
	if s.stream == nil {
		streamCtx, s.cancel = context.WithCancel(s.lifetime)
		current.users.Add(1)
		context.AfterFunc(streamCtx, current.release)
	}
	stop := context.AfterFunc(ctx, s.cancel)
	defer stop()

	if s.stream == nil {
		opened, err := current.open(streamCtx, s.method, headers...)
		if err != nil {
			s.close()
			return err
		}
		// The receive reports a failure of the stream.
		s.stream = opened
		_ = opened.SendMsg(s.request)
		_ = opened.CloseSend()
	}

	opened := s.stream
	err := opened.RecvMsg(response)
	if err == nil {
		return nil
	}
	s.close()
	if ctx.Err() != nil {
		return unknownOutcome("%s: no response in time", opened.router.address)
	}
	return opened.failure(err)
}

func (s *resumable) close() {
	if s.cancel != nil {
		s.cancel()
	}
	s.stream = nil
}

// unary makes one attempt of a call with one response.
func (r *router) unary(ctx context.Context, method string, request, response proto.Message, headers ...string) error {
	ctx, cancel := context.WithTimeout(ctx, wireTimeoutMax)
	defer cancel()
	call := resumable{lifetime: ctx, method: method, request: request}
	defer call.close()
	return call.attempt(ctx, r, response, headers...)
}

func (c *Client) unary(ctx context.Context, r *retries, method string, request, response proto.Message) error {
	return c.call(ctx, r, func(current *router) error { return current.unary(ctx, method, request, response) })
}

// cached is a response that concurrent calls share.
type cached[T any] struct {
	latest atomic.Pointer[cacheEntry[T]]
	// turn is held during one attempt. Each caller thus gets the cause of a failure before its own deadline.
	turn chan struct{}
}

type cacheEntry[T any] struct {
	value       T
	requestedAt time.Time
}

func newCached[T any]() *cached[T] { return &cached[T]{turn: make(chan struct{}, 1)} }

// get returns a value that was requested after notBefore.
func (s *cached[T]) get(ctx context.Context, c *Client, notBefore time.Time, fetch func(*router) (T, error)) (T, error) {
	var value T
	isFresh := func() bool {
		entry := s.latest.Load()
		if entry == nil || entry.requestedAt.Before(notBefore) {
			return false
		}
		value = entry.value
		return true
	}
	if isFresh() {
		return value, nil
	}

	err := c.call(ctx, &retries{}, func(current *router) (err error) {
		if err := current.takeTurn(ctx, s.turn); err != nil {
			return err
		}
		defer func() { <-s.turn }()
		if isFresh() {
			return nil
		}

		requestedAt := time.Now()
		if value, err = fetch(current); err == nil {
			s.latest.Store(&cacheEntry[T]{value, requestedAt})
		}
		return err
	})
	return value, err
}

// takeTurn waits until no other request holds turn. The caller ends its turn by receiving from the channel.
func (r *router) takeTurn(ctx context.Context, turn chan<- struct{}) error {
	select {
	case turn <- struct{}{}:
		return nil
	case <-ctx.Done():
		return unreachable(r.address + ": no response in time")
	}
}
