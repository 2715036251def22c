package fulcrum

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
)

var (
	// The routers have already waited for replicas before they return these errors.
	finalCodes = []string{"NOT_ENOUGH_REPLICAS", "NO_MAJORITY", "AWAITS_NODES", "NO_QUORUM"}
	// Groups store these errors as the outcome of a request, so they also settle its earlier attempts.
	outcomeCodes = []string{"ABORTED", "NOT_INCREMENTED"}
	// The router is silent, is stopping, or gets no response from the nodes.
	routerFailureCodes = []string{"UNKNOWN", "UNREACHABLE", "STOPPED"}
	// The group is unavailable, at least on this router's side of a partition.
	groupUnavailableCodes = append([]string{
		"DEADLINE_EXCEEDED", "WRONG_GROUP", "NOT_PRIMARY", "CANNOT_SERVE", "NOT_READY", "FENCED",
	}, finalCodes...)
)

const (
	firstPause   = 5 * time.Millisecond
	longestPause = 200 * time.Millisecond
	// An error within timeoutMargin of the deadline is a timeout. Routers reserve that time for their response.
	timeoutMargin = 50 * time.Millisecond
	// A timeout counts against a router only if its deadline was at least routerTrial after the last switch. A retry in
	// the last moments of a call would otherwise lead back to the faulty router.
	routerTrial = 250 * time.Millisecond
	// For this long after a router has failed, the errors of an unavailable group do not lead to it.
	avoidRouterFor = 30 * time.Second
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

// routerChoice selects the router for all calls of a client.
type routerChoice struct {
	all     []*router
	current atomic.Pointer[router]

	mu         sync.Mutex
	failedAt   map[*router]time.Time
	switchedAt time.Time
}

// observe switches to another router if that may avoid an error with this code.
func (c *routerChoice) observe(ctx context.Context, from *router, code string) {
	isAtFault := slices.Contains(routerFailureCodes, code)
	if ctx.Err() == context.Canceled || !(isAtFault || slices.Contains(groupUnavailableCodes, code)) {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	deadline, _ := ctx.Deadline()
	lackedTime := isAlmostOver(ctx) && deadline.Before(c.switchedAt.Add(routerTrial))
	if lackedTime || c.current.Load() != from {
		return
	}

	if isAtFault {
		c.failedAt[from] = time.Now()
	}
	index := slices.Index(c.all, from)
	for _, other := range slices.Concat(c.all[index+1:], c.all[:index]) {
		if isAtFault || time.Since(c.failedAt[other]) >= avoidRouterFor {
			c.current.Store(other)
			c.switchedAt = time.Now()
			return
		}
	}
}

// retries has the failed attempts of one request. After an attempt that may have been applied, later errors prove
// nothing.
type retries struct {
	// A write has mayRepeat, which decides whether to send it again after an attempt with an unknown outcome.
	mayRepeat func(context.Context) bool
	isInDoubt bool
	failures  int
	// first and latest are the transient errors that tell most.
	first, latest *Error
}

func always(context.Context) bool { return true }
func never(context.Context) bool  { return false }

// after waits until the next attempt is due, or returns the request's final error.
func (r *retries) after(ctx context.Context, failure *Error) error {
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
		current := c.routers.current.Load()
		err := attempt(current)
		if err == nil {
			return nil
		}

		failure := asError(err)
		c.routers.observe(ctx, current, failure.Code)
		if failure.Code == "OUTCOME_EXPIRED" {
			c.id.latest.Store(nil)
		}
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
	return c.call(ctx, r, func(current *router) error {
		// Routers count only the first response of a stream.
		if s.stream != nil {
			return s.attempt(ctx, current, response)
		}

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

func (s *resumable) attempt(ctx context.Context, current *router, response proto.Message, headers ...string) error {
	var streamCtx context.Context
	if s.stream == nil {
		streamCtx, s.cancel = context.WithCancel(s.lifetime)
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
		select {
		case s.turn <- struct{}{}:
			defer func() { <-s.turn }()
		case <-ctx.Done():
			return unreachable(current.address + ": no response in time")
		}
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
