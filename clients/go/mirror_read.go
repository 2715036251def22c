package fulcrum

import (
	"context"
	"errors"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

// A read that the copy could serve beyond MaxStale waits this long for a router.
const beforeLowering = time.Second

// routerRead reads at a router, and tells the copy which versions it has seen.
type routerRead func(ctx context.Context, options ReadOption, begunAt time.Time) (*Receipt, error)

// fallback has the options of a read that the copy cannot serve.
type fallback struct {
	options      *pb.ReadOptions
	silentGroups []uint64
}

func (f fallback) applyTo(options *pb.ReadOptions) error {
	proto.Merge(options, f.options)
	options.SilentGroups = f.silentGroups
	return nil
}

// read chooses between the copy and a router. It calls isPending and fromCopy under the read lock.
func (c *mirrorCopy) read(
	ctx context.Context, isPending func() bool, fromCopy func(), fromRouter routerRead,
) (*Receipt, error) {
	if ctx.Err() != nil {
		return nil, interrupted(ctx)
	}
	c.mu.RLock()
	age, last, isClosed := c.age(isPending), c.last, c.isClosed
	mayLower := age <= c.options.IfUnreachable
	if age <= c.options.MaxStale || (mayLower && c.isOutage) {
		return c.answerAndUnlock(ctx, age, fromCopy), nil
	}
	c.mu.RUnlock()
	if isClosed {
		return nil, invalid("the mirror is closed; open a new one")
	}

	// The caller has noted the read on an enclosing transaction.
	routerCtx, options := OutsideTransaction(ctx), fallback{options: last.Fallback}
	if mayLower {
		limited, cancel := context.WithTimeout(routerCtx, min(beforeLowering, c.client.timeout))
		defer cancel()
		routerCtx, options.silentGroups = limited, last.SilentGroups
	}
	receipt, err := fromRouter(routerCtx, options, c.client.now())

	if isSilentGroup := hasCode(err, "GROUP_SILENT"); isSilentGroup || isServerFailure(err) {
		// If the loop gets responses, only some groups have failed.
		c.locked(func() { c.isOutage = c.isOutage || (mayLower && !isSilentGroup && c.last == last) })
		c.mu.RLock()
		if age := c.age(isPending); age <= c.options.IfUnreachable {
			return c.answerAndUnlock(ctx, age, fromCopy), nil
		}
		c.mu.RUnlock()
	}
	c.misses.Add(1)
	return receipt, err
}

func isServerFailure(err error) bool {
	if err == nil || errors.Is(err, context.Canceled) {
		return false
	}
	return errors.Is(err, ErrUnavailable) || (asError(err).details != nil && !isRejection(err))
}

// age is unproven if the copy can lack what this client has written or read in the keys.
func (c *mirrorCopy) age(isPending func() bool) time.Duration {
	if !c.isComplete || c.isClosed || (len(c.pending) > 0 && isPending()) {
		return unproven
	}
	return c.proof.age(c.client.now())
}

func (c *mirrorCopy) hasPending(key string) bool {
	_, isPending := c.pending[key]
	return isPending
}

func (c *mirrorCopy) hasPendingIn(keys span) bool {
	for key := range c.pending {
		if keys.contains(key) {
			return true
		}
	}
	return false
}

// answerAndUnlock ends the read lock before it calls a function of the application.
func (c *mirrorCopy) answerAndUnlock(ctx context.Context, age time.Duration, fromCopy func()) *Receipt {
	fromCopy()
	receipt := c.receiptAt(age)
	c.mu.RUnlock()

	if age <= c.options.MaxStale {
		c.hits.Add(1)
	} else {
		c.lowered.Add(1)
	}
	reportReceipts(ctx, []*Receipt{receipt})
	return receipt
}

// receiptAt rounds the age up to milliseconds, so that most reads need no allocation.
func (c *mirrorCopy) receiptAt(age time.Duration) *Receipt {
	stalenessUs := uint64((age+time.Millisecond-1)/time.Millisecond) * 1000
	if shared := c.receipt.Load(); shared != nil && *shared.StalenessUs == stalenessUs {
		return shared
	}

	receipt := proto.CloneOf(c.last.Receipt)
	receipt.StalenessUs = new(stalenessUs)
	if age > c.options.MaxStale {
		receipt.Achieved, receipt.Lowered = Bounded(c.options.IfUnreachable).wire, pb.LoweredBy_LOWERED_BY_SILENCE
	}
	c.receipt.Store(receipt)
	return receipt
}

// fallbackIfOutgrown returns nil while the mirror follows the cluster, and after it is closed.
func (c *mirrorCopy) fallbackIfOutgrown() ReadOption {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.isClosed || c.lifetime.Err() == nil {
		return nil
	}
	return fallback{options: c.last.Fallback}
}
