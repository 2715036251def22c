package fulcrum

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

var (
	// The router is silent, is stopping, or gets no response from the nodes.
	routerFailureCodes = []string{"UNKNOWN", "UNREACHABLE", "STOPPED"}
	// The group is unavailable, at least on this router's side of a partition.
	groupUnavailableCodes = append([]string{
		"DEADLINE_EXCEEDED", "WRONG_GROUP", "NOT_PRIMARY", "CANNOT_SERVE", "NOT_READY", "FENCED",
	}, finalCodes...)
)

const (
	// A timeout counts against a router only if its deadline was at least routerTrial after the last switch. A retry in
	// the last moments of a call would otherwise lead back to the faulty router.
	routerTrial = 250 * time.Millisecond
	// For this long after a router has failed, the errors of an unavailable group do not lead to it.
	avoidRouterFor = 30 * time.Second
	// Failures cause at most one new connection in this time.
	connectEvery = time.Second
	// The time from leaving the first router to the first attempt to return, and between further attempts.
	returnAfter = 30 * time.Second
	returnEvery = 10 * time.Second
	// The client checks this often whether a planned change is due, unless it has been idle for idleAfter.
	planEvery = 250 * time.Millisecond
	idleAfter = time.Minute
	// prepareTimeout limits a connection and its client id in the background.
	prepareTimeout = 3 * time.Second
)

// target is one configured address.
type target struct {
	client  *Client
	address string
	// index is the position in the client's list.
	index int
	// dials counts the tried addresses. Each dial starts at the next one, because a silent router can still accept.
	dials atomic.Uint32
	// The mutex of the routerChoice guards failedAt.
	failedAt time.Time
}

// routerChoice selects the router for all calls of a client. clients/README.md has the rules.
type routerChoice struct {
	current atomic.Pointer[router]
	isUsed  atomic.Bool
	planner sync.Once

	mu     sync.Mutex
	listed []*router
	// wanted is the address to which the error of an unavailable group has asked to change.
	wanted     *target
	switchedAt time.Time
	blamedAt   time.Time
	preparedAt time.Time
	returnAt   time.Time
}

func (c *routerChoice) use() *router {
	if !c.isUsed.Load() {
		c.isUsed.Store(true)
		c.planner.Do(func() { go c.plan(c.current.Load().client.lifetime) })
	}
	return c.current.Load()
}

// hold returns the router for a new attempt. The caller must release it.
func (c *routerChoice) hold() *router {
	for {
		// A router that is still current after the increment cannot have been closed.
		current := c.use()
		current.users.Add(1)
		if c.current.Load() == current {
			return current
		}
		current.release()
	}
}

// hasReturnedFrom reports whether a router is a spare, and the first router serves the client again.
func (c *routerChoice) hasReturnedFrom(from *router) bool {
	current := c.use()
	if from.index == 0 || current.index != 0 {
		return false
	}
	id := current.usableID()
	return id != nil && !id.issued.NotReady
}

// observe stops using the router or the client id that may have caused an error with this code.
func (c *routerChoice) observe(ctx context.Context, from *router, code string) {
	if slices.Contains(newIDCodes, code) {
		from.id.Store(nil)
	}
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

	isRepeated := from.acceptsCalls() && time.Since(c.blamedAt) < avoidRouterFor
	if isAtFault {
		from.failedAt = time.Now()
		if !isRepeated || c.mayConnect() {
			c.leave(from, (from.index+1)%len(c.listed))
		}
		return
	}

	switch healthy := c.nextHealthy(from); {
	case healthy == nil:
	case isRepeated || healthy == from.target:
		// If the group is down for all routers, the calls to other groups must not wait for each new connection.
		c.wanted = healthy
		c.blamedAt = time.Now()
	default:
		c.leave(from, healthy.index)
	}
}

// nextHealthy returns the next address that has not failed lately, or nil. A single address can be a balancer, so it
// follows itself.
func (c *routerChoice) nextHealthy(from *router) *target {
	if len(c.listed) == 1 {
		return from.target
	}
	for _, other := range slices.Concat(c.listed[from.index+1:], c.listed[:from.index]) {
		if time.Since(other.failedAt) >= avoidRouterFor {
			return other.target
		}
	}
	return nil
}

func (c *routerChoice) mayConnect() bool {
	return min(time.Since(c.current.Load().connectedAt()), time.Since(c.preparedAt)) >= connectEvery
}

func (c *routerChoice) leave(from *router, index int) {
	// Without a connection, there is nothing to abandon. A slow handshake then continues for a later attempt.
	if from.acceptsCalls() {
		c.blamedAt = time.Now()
		c.listed[from.index] = newRouter(from.target)
		defer from.release()
	}
	c.switchTo(index)
}

// switchTo must precede the release of the current router. See hold.
func (c *routerChoice) switchTo(index int) {
	if old := c.current.Swap(c.listed[index]); old.index == 0 {
		c.returnAt = time.Now().Add(returnAfter)
	}
	c.switchedAt = time.Now()
	c.wanted = nil
}

// plan makes the planned changes until the client is closed.
func (c *routerChoice) plan(lifetime context.Context) {
	var usedAt time.Time
	var idAskedAt time.Time
	for sleep(lifetime, planEvery) {
		if c.isUsed.Swap(false) {
			usedAt = time.Now()
		}
		if time.Since(usedAt) >= idleAfter {
			continue
		}

		current := c.current.Load()
		connectedAt := current.connectedAt()
		mayAskForID := idAskedAt.Before(connectedAt) && time.Since(connectedAt) >= connectEvery
		if to := c.takeDueChange(current); to != nil {
			c.change(current, newRouter(to))
		} else if mayAskForID && current.usableID() == nil && current.acceptsCalls() {
			// A client that only reads also needs to know when its connection retires.
			idAskedAt = time.Now()
			current.prepare()
		}
	}
}

// takeDueChange returns the address of the change that begins now, or nil.
func (c *routerChoice) takeDueChange(current *router) (to *target) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch id := current.usableID(); {
	case !c.mayConnect():
		return nil
	case current.index != 0 && time.Now().After(c.returnAt):
		c.returnAt = time.Now().Add(returnEvery)
		to = c.listed[0].target
	case c.wanted != nil:
		to = c.wanted
	case id != nil && id.isChangeDue():
		to = current.target
	default:
		return nil
	}
	c.preparedAt = time.Now()
	return to
}

// change opens a connection, and gives it the new calls if its router is ready.
func (c *routerChoice) change(old, next *router) {
	isReady := next.prepare()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wanted = nil
	if !isReady {
		next.failedAt = time.Now()
	}
	if !isReady || c.current.Load() != old {
		next.release()
		return
	}

	replaced := c.listed[next.index]
	c.listed[next.index] = next
	c.switchTo(next.index)
	replaced.release()
	if replaced != old {
		c.listed[old.index] = newRouter(old.target)
		old.release()
	}
}

// prepare fetches a client id, and reports whether the router is ready.
func (r *router) prepare() bool {
	ctx, cancel := context.WithTimeout(r.lifetime, prepareTimeout)
	defer cancel()
	id, err := r.fetchID(ctx)
	return err == nil && !id.issued.NotReady
}
