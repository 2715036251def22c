package fulcrum

import (
	"context"
	"net"
	"time"
)

// TwoAddresses is a name with the addresses 127.0.0.2 and 127.0.0.1.
const TwoAddresses = "two.test"

func init() {
	lookupHost = func(ctx context.Context, host string) ([]string, error) {
		if host == TwoAddresses {
			return []string{"127.0.0.2", "127.0.0.1"}, nil
		}
		return net.DefaultResolver.LookupHost(ctx, host)
	}
}

// Age moves the last renewal into the past, as if the process had paused.
func (l *Lock) Age(by time.Duration) { l.renewedAt.Store(new(l.renewedAt.Load().Add(-by))) }

// MarkUnknown acts as if a group had committed a write without a response.
func (k *Keyspace[V]) MarkUnknown(group uint64) { k.session.markUnknown(group) }

// SendsPosition reports whether reads at the level Session can go to the backups of a group.
func (k *Keyspace[V]) SendsPosition(group uint64) bool {
	return k.session.token().GetGroups()[group].GetIndex() > 0
}
