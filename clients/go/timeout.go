package fulcrum

import (
	"context"
	"sync"
	"time"
)

// limit applies the client's timeout to a context without a deadline.
func (c *Client) limit(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	limited := &limitedContext{Context: ctx, deadline: time.Now().Add(c.timeout)}
	return limited, limited.release
}

// limitedContext acts like the result of [context.WithDeadline], but creates that only in Done. Most calls just wait
// for a pipeline, which reuses its timers. Only the deadline and the parent end that wait, so release it afterwards.
type limitedContext struct {
	context.Context
	deadline time.Time

	mu         sync.Mutex
	isReleased bool
	// derived and cancel are nil until the first call of Done, or until Err finds that the context has ended.
	derived context.Context
	cancel  context.CancelFunc
}

func (l *limitedContext) Deadline() (time.Time, bool) { return l.deadline, true }

func (l *limitedContext) Done() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.derive().Done()
}

func (l *limitedContext) Err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isReleased || l.Context.Err() != nil || time.Until(l.deadline) <= 0 {
		// The derived context can notice the end a moment later.
		<-l.derive().Done()
		return l.derived.Err()
	}
	return nil
}

// AfterFunc lets the package context derive further contexts without a goroutine for each.
func (l *limitedContext) AfterFunc(f func()) (stop func() bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return context.AfterFunc(l.derive(), f)
}

func (l *limitedContext) derive() context.Context {
	if l.derived == nil {
		l.derived, l.cancel = context.WithDeadline(l.Context, l.deadline)
		if l.isReleased {
			l.cancel()
		}
	}
	return l.derived
}

func (l *limitedContext) release() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isReleased = true
	if l.cancel != nil {
		l.cancel()
	}
}
