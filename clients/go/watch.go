package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

// A watch fails after watchTimeout without progress, unless the client's timeout is longer. Routers send progress
// within 10 s.
const watchTimeout = time.Minute

// WatchOptions selects the keys, the start and the end of a watch.
type WatchOptions struct {
	// Key watches one key, and Prefix the keys with that prefix. Set exactly one of Key, Prefix and All.
	Key, Prefix string
	// All watches the whole keyspace. An empty Key or Prefix does not, because it can be a mistake.
	All bool
	// IncludeCurrent reports the current values first, and then one [EventCurrentComplete].
	IncludeCurrent bool
	// After reports exactly the changes that this snapshot lacks.
	After *Snapshot
	// Until reports only the changes that this snapshot contains, and then ends the loop without an error. The token
	// then continues after the snapshot, which may be closed. Until needs an earlier After or ResumeToken.
	Until *Snapshot
	// ResumeToken continues an earlier watch of the same keys. It overrides IncludeCurrent and After.
	ResumeToken string
	// Progress adds an [EventProgress] after each batch of changes, and at least every 10 s. Store the token then, or
	// that of quiet keys becomes older than the history.
	Progress bool

	// currentAfter omits the current values up to and including this key.
	currentAfter string
}

// EventKind says what an event reports.
type EventKind string

// The kinds of events. Only EventCurrent and EventPut have a value. EventCurrentComplete and EventProgress have no key.
const (
	EventCurrent         EventKind = "current"
	EventCurrentComplete EventKind = "current_complete"
	EventPut             EventKind = "put"
	EventDeleted         EventKind = "deleted"
	EventExpired         EventKind = "expired"
	EventProgress        EventKind = "progress"
)

// Event is one event of a watch. The changes of each key arrive in order.
type Event[V any] struct {
	Kind EventKind
	Entry[V]
	// Group is the shard group that reported the event, or 0. Only the changes of one group are in order.
	Group uint64
	// Time is the group's time of a change, or of an EventProgress if known.
	Time time.Time
	// Staleness bounds how stale an EventProgress is. It is nil if the replica could not prove a bound.
	Staleness *time.Duration
	// Transaction is the id of the transaction that made the change, the same in all groups. A plain write has none.
	Transaction string
	// EndsEntry is set if this is the last change of its log entry that the watch reports.
	EndsEntry bool
}

// Watch follows changes. A broken stream resumes, so each change arrives once. Only Close is safe for concurrent use.
type Watch[V any] struct {
	client *Client
	codec  Codec[V]
	ctx    context.Context
	cancel context.CancelCauseFunc

	// The token is part of the request, so a new stream continues after the last event.
	request   *pb.WatchRequest
	responses resumable
	// message has the events that the caller has not seen yet.
	message *pb.WatchResponse
	// isLoading is set if message has had current values. Such a message advances the token only as a whole.
	isLoading     bool
	awaitsCurrent bool
	// owesProgress is set from the arrival of a message until its EventProgress.
	reportsProgress, owesProgress bool
	err                           error
}

const watchMethod = "Kv/Watch"

var errWatchClosed = errors.New("the watch is closed")

// Watch starts a watch, which reports every write that begins after this call has returned. It lasts until ctx ends,
// the caller closes it, or it reaches Until. It fails with [ErrInvalid] in a leaderless keyspace.
func (k *Keyspace[V]) Watch(ctx context.Context, options WatchOptions) (*Watch[V], error) {
	request := &pb.WatchRequest{Keyspace: k.name, IncludeCurrent: options.IncludeCurrent && options.ResumeToken == ""}
	switch {
	case options.All != (options.Key == "" && options.Prefix == ""), options.Key != "" && options.Prefix != "":
		return nil, invalid("a watch needs either a Key or a Prefix that is not empty, or All for the whole keyspace")
	case options.Key != "":
		request.Keys = &pb.WatchRequest_Key{Key: []byte(options.Key)}
	case options.Prefix != "":
		request.Keys = &pb.WatchRequest_Prefix{Prefix: []byte(options.Prefix)}
	}
	if options.ResumeToken != "" {
		request.From = &pb.WatchToken{}
		if !parseToken(options.ResumeToken, proto.UnmarshalOptions{}, request.From) || !hasPositions(request.From) {
			return nil, invalid("the text is no resume token; pass the result of Watch.ResumeToken")
		}
	} else if options.After != nil {
		request.AfterSnapshot = options.After.token
	}
	request.CurrentAfter = []byte(options.currentAfter)
	if options.Until != nil {
		request.UntilSnapshot = options.Until.token
	}

	w := &Watch[V]{client: k.client, codec: k.codec, request: request, awaitsCurrent: options.IncludeCurrent}
	w.reportsProgress = options.Progress
	w.ctx, w.cancel = context.WithCancelCause(ctx)
	w.responses = resumable{lifetime: withoutDeadline{w.ctx}, method: watchMethod, request: request}

	first, cancel := k.client.limit(w.ctx)
	defer cancel()
	if err := w.receive(first, &retries{}); err != nil {
		w.Close()
		return nil, err
	}
	return w, nil
}

// withoutDeadline hides the deadline of a long stream from the router.
type withoutDeadline struct{ context.Context }

func (withoutDeadline) Deadline() (time.Time, bool) { return time.Time{}, false }

// Close ends the watch, and its loop without an error.
func (w *Watch[V]) Close() { w.cancel(errWatchClosed) }

// ResumeToken returns the position after the events so far. A watch that resumes during the current values can repeat
// some of them.
func (w *Watch[V]) ResumeToken() string { return formatToken(w.request.From) }

// hasPositions tells a watch token from a session token, which can be parsed as one.
func hasPositions(token *pb.WatchToken) bool {
	for _, group := range token.Groups {
		if group.GetPosition() == nil {
			return false
		}
	}
	return true
}

// Events yields the events. After a break, another loop continues with the next event.
//
// After [ErrCodec], the loop can continue. Any other error is the last item. [ErrUnavailable] means that the context has
// ended, or that no router has served the watch for 1 minute. After [ErrInvalid] with the code COMPACTED or
// HISTORY_LOST, discard the derived state and start a new watch with IncludeCurrent.
func (w *Watch[V]) Events() iter.Seq2[Event[V], error] {
	return func(yield func(Event[V], error) bool) {
		for w.err == nil && w.ctx.Err() == nil {
			event, err := w.take()
			if event.Kind == "" && w.message.Ended {
				w.Close()
			} else if event.Kind == "" {
				w.err = w.awaitProgress()
			} else if !yield(event, err) {
				return
			}
		}

		if context.Cause(w.ctx) != errWatchClosed {
			yield(Event[V]{}, cmp.Or[error](w.err, interrupted(w.ctx)))
		}
	}
}

// awaitProgress receives the next message of a group, or the last one. Only that shows that a resumed watch works.
func (w *Watch[V]) awaitProgress() error {
	ctx, cancel := context.WithTimeout(w.ctx, max(watchTimeout, w.client.timeout))
	defer cancel()

	r := &retries{}
	for {
		followsGroup := w.message.Position != nil
		err := w.receive(ctx, r)
		hasEvent := (w.awaitsCurrent && w.message.CurrentComplete) || (w.owesProgress && followsGroup)
		if err != nil || w.message.Position != nil || w.message.Ended || hasEvent {
			return err
		}
	}
}

func (w *Watch[V]) receive(ctx context.Context, r *retries) error {
	message := &pb.WatchResponse{}
	if err := w.responses.next(ctx, w.client, r, message); err != nil {
		return err
	}
	if message.Start != nil {
		w.request.From, w.request.IncludeCurrent, w.request.AfterSnapshot = message.Start, false, nil
		w.request.CurrentAfter = nil
	}
	if w.request.From == nil {
		return malformedResponse()
	}
	w.message, w.isLoading = message, len(message.Current) > 0
	w.owesProgress = w.reportsProgress
	return nil
}

// take removes the next event from the message, and advances the token. The event has no kind if none is left.
func (w *Watch[V]) take() (event Event[V], err error) {
	message := w.message
	switch {
	case len(message.Current) > 0:
		row := message.Current[0]
		message.Current = message.Current[1:]
		event.Kind = EventCurrent
		event.Entry, err = w.codec.decode(string(row.Key), row.Value)
	case len(message.Changes) > 0:
		change := message.Changes[0]
		message.Changes = message.Changes[1:]
		event, err = w.eventOf(change)
		if message.Position != nil && !w.isLoading {
			partial := proto.CloneOf(message.Position)
			partial.Position, partial.Part = change.Position, new(change.Ordinal+1)
			w.advance(partial)
		}
	case w.awaitsCurrent && message.CurrentComplete:
		w.awaitsCurrent = false
		event.Kind = EventCurrentComplete
	case w.owesProgress:
		w.owesProgress = false
		event = Event[V]{Kind: EventProgress, Time: timeOf(message.TimeMs)}
		if message.StalenessUs != nil {
			event.Staleness = new(time.Duration(*message.StalenessUs) * time.Microsecond)
		}
	}
	event.Group = message.Group

	if message.Position != nil && len(message.Current)+len(message.Changes) == 0 {
		w.advance(message.Position)
	}
	return event, err
}

func (w *Watch[V]) advance(position *pb.WatchPosition) {
	token := w.request.From
	if token.Groups == nil {
		token.Groups = map[uint64]*pb.WatchPosition{}
	}
	token.Groups[w.message.Group] = position
	token.MapVersion = max(token.MapVersion, w.message.MapVersion)
}

func (w *Watch[V]) eventOf(change *pb.Change) (event Event[V], err error) {
	event = Event[V]{Time: timeOf(change.TimeMs), EndsEntry: change.EndsEntry}
	if id := change.Transaction; id != nil {
		event.Transaction = fmt.Sprintf("%d-%d-%d", id.BegunAtMs, id.Client, id.Sequence)
	}

	key := string(change.Key)
	switch kind := change.Kind.(type) {
	case *pb.Change_Put:
		event.Kind = EventPut
		event.Entry, err = w.codec.decode(key, kind.Put)
	case *pb.Change_Expired:
		event.Kind = EventExpired
		event.Entry = Entry[V]{Key: key, Version: kind.Expired}
	default:
		event.Kind = EventDeleted
		event.Entry = Entry[V]{Key: key, Version: change.GetDeleted()}
	}
	return event, err
}
