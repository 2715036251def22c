package fulcrum

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	// addressTimeout limits the attempt to reach one of several addresses of a name.
	addressTimeout = time.Second
	connectTimeout = 3 * time.Second

	// A link with open streams sends a health check after probeAfter without data, and closes after silenceLimit. The
	// keepalive of gRPC would need more than 10 s, and would end a slow upload.
	monitorTick  = 250 * time.Millisecond
	probeAfter   = time.Second
	silenceLimit = 3 * time.Second
	// After a silence of lapseAfter, that length is the limit for the time relapseWithin.
	lapseAfter    = 1500 * time.Millisecond
	relapseWithin = 30 * time.Second
	// After GOAWAY, a health check would open another connection. Only the pings of the router then show that it lives.
	drainingSilenceLimit = 15 * time.Second
	// slowestLink in bytes per second extends silenceLimit, because a health check waits behind earlier requests.
	slowestLink = 8 << 10

	// linkStreams is below the 128 streams per connection that nginx allows. A router gets further links as needed.
	linkStreams = 100
	// windowBytes is the flow-control window of a stream.
	windowBytes      = 2 << 20
	responseMaxBytes = 16 << 20
)

var errSilent = errors.New("the router has stopped responding")

// Tests replace lookupHost.
var lookupHost = net.DefaultResolver.LookupHost

// router has the connections to one address, with their pipelines and client id.
type router struct {
	*target
	keys         *keyPipeline
	transactions *transactionPipeline
	id           atomic.Pointer[clientID]
	// idTurn is held during a call's request for an id, so that concurrent calls share it.
	idTurn chan struct{}

	// users counts the running calls, and 1 until the client leaves these connections. At 0, lifetime ends.
	users    atomic.Int32
	lifetime context.Context
	end      context.CancelFunc

	mu    sync.Mutex
	links []*link
}

func (r *router) release() {
	if r.users.Add(-1) == 0 {
		r.end()
	}
}

// openSocket returns the first socket that accepts calls, or nil.
func (r *router) openSocket() *socket {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range r.links {
		if s := l.newest.Load(); s.acceptsCalls() {
			return s
		}
	}
	return nil
}

func (r *router) acceptsCalls() bool { return r.openSocket() != nil }

func (r *router) connectedAt() time.Time {
	if s := r.openSocket(); s != nil {
		return s.connectedAt
	}
	return time.Time{}
}

// link is one gRPC connection. It reconnects by itself.
type link struct {
	conn    *grpc.ClientConn
	streams atomic.Int32
	// unanswered is the size of the pipelined requests in flight.
	unanswered  atomic.Int64
	hasReceived atomic.Bool
	// sockets is a set of *socket. It has several while the peer drains an old one.
	sockets  sync.Map
	dialedAt atomic.Pointer[time.Time]
	newest   atomic.Pointer[socket]
}

// socket reports its progress to its link.
type socket struct {
	net.Conn
	link        *link
	connectedAt time.Time
	isSilent    atomic.Bool
}

// acceptsCalls is false before the end of the handshake, after GOAWAY, and for nil.
func (s *socket) acceptsCalls() bool {
	return s != nil && s.link.conn.GetState() == connectivity.Ready && s.link.newest.Load() == s
}

func (s *socket) Read(buffer []byte) (int, error) {
	n, err := s.Conn.Read(buffer)
	if n > 0 {
		s.link.hasReceived.Store(true)
	}
	if err != nil && s.isSilent.Load() {
		return n, errSilent
	}
	return n, err
}

func (s *socket) Close() error {
	s.link.sockets.Delete(s)
	return s.Conn.Close()
}

// dial resolves the name anew, and tries each of its addresses.
func (r *router) dial(ctx context.Context) (net.Conn, error) {
	host, port, _ := net.SplitHostPort(r.address)
	addresses, firstErr := lookupHost(ctx, host)

	var dialer net.Dialer
	if len(addresses) > 1 {
		dialer.Timeout = addressTimeout
	}
	first := int(r.dials.Load())
	for tried := range addresses {
		r.dials.Add(1)
		conn, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(addresses[(first+tried)%len(addresses)], port))
		if err == nil || ctx.Err() != nil {
			return conn, err
		}
		firstErr = cmp.Or(firstErr, err)
	}
	return nil, firstErr
}

// reserveStream returns a link with room for one more stream, and counts that stream.
func (r *router) reserveStream() (*link, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range r.links {
		if l.streams.Load() < linkStreams {
			l.streams.Add(1)
			return l, nil
		}
	}

	l := &link{}
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		l.awaitDialTurn(ctx)
		conn, err := r.dial(ctx)
		if err != nil {
			return nil, err
		}
		s := &socket{Conn: conn, link: l, connectedAt: time.Now()}
		l.newest.Store(s)
		l.sockets.Store(s, nil)
		l.hasReceived.Store(true)
		return s, nil
	}
	pauses := backoff.Config{BaseDelay: firstPause, Multiplier: 1, MaxDelay: firstPause}
	conn, err := grpc.NewClient("passthrough:///"+r.address,
		grpc.WithContextDialer(dial),
		grpc.WithTransportCredentials(r.client.transport),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: connectTimeout}),
		grpc.WithIdleTimeout(time.Minute),
		grpc.WithDisableRetry(),
		grpc.WithStaticStreamWindowSize(windowBytes),
		grpc.WithStaticConnWindowSize(responseMaxBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(responseMaxBytes)),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(pipelineCodec{encoding.GetCodecV2("proto")})),
	)
	if err != nil {
		return nil, invalid("cannot use the address %q: %v", r.address, err)
	}

	l.conn = conn
	l.streams.Add(1)
	r.links = append(r.links, l)
	go l.monitor(r.lifetime)
	return l, nil
}

// awaitDialTurn keeps connectEvery between the start of a failed dial and the next. The backoff of gRPC counts from the
// failure, so it would also delay the client after a long attempt.
func (l *link) awaitDialTurn(ctx context.Context) {
	if last := l.dialedAt.Load(); last != nil && l.conn.GetState() == connectivity.TransientFailure {
		sleep(ctx, connectEvery-time.Since(*last))
	}
	l.dialedAt.Store(new(time.Now()))
}

// monitor closes the sockets of a silent router, and the link when ctx ends. It counts ticks, so a pause of this process
// is no silence.
func (l *link) monitor(ctx context.Context) {
	defer l.conn.Close()

	var silence time.Duration
	var lapsedAt time.Time
	limit := silenceLimit
	for sleep(ctx, monitorTick) {
		silence += monitorTick
		upload := time.Duration(l.unanswered.Load()) * time.Second / slowestLink
		switch {
		case l.hasReceived.Swap(false) || l.streams.Load() == 0:
			silence, limit = 0, silenceLimit
			if time.Since(lapsedAt) < relapseWithin {
				limit = lapseAfter
			}
		case silence < drainingSilenceLimit && l.conn.GetState() == connectivity.Idle:
		case silence == probeAfter:
			// Only the bytes of the response matter. The call ends with its socket.
			go l.conn.Invoke(ctx, "/grpc.health.v1.Health/Check", &emptypb.Empty{}, &emptypb.Empty{})
		case silence >= limit+upload:
			silence = 0
			for each := range l.sockets.Range {
				each.(*socket).isSilent.Store(true)
				each.(*socket).Close()
			}
		case silence >= lapseAfter+upload:
			lapsedAt = time.Now()
		}
	}
}

// stream is one gRPC call. Its user must call close.
type stream struct {
	grpc.ClientStream
	router *router
	link   *link
	token  string
	close  func()
}

// open starts a call that lasts until ctx ends. After an error, the router has received nothing. The pairs are
// further headers.
func (r *router) open(ctx context.Context, method string, pairs ...string) (*stream, error) {
	l, err := r.reserveStream()
	if err != nil {
		return nil, err
	}

	// The new headers replace those that the application has set for its own services.
	headers := metadata.Pairs(pairs...)
	token := r.client.token.current()
	if token != "" {
		headers.Set("authorization", "Bearer "+token)
	}
	if parent := r.client.traceParent(ctx); parent != "" {
		headers.Set("traceparent", parent)
	}

	ctx, cancel := context.WithCancel(metadata.NewOutgoingContext(ctx, headers))
	context.AfterFunc(ctx, func() { l.streams.Add(-1) })
	call, err := l.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/fulcrum.v1."+method)
	if err != nil {
		cancel()
		return nil, unreachable(r.address + ": " + status.Convert(err).Message())
	}
	return &stream{ClientStream: call, router: r, link: l, token: token, close: cancel}, nil
}

// failure converts the error that has ended the stream.
func (s *stream) failure(err error) *Error {
	if err == io.EOF {
		return unknownOutcome("%s ended the call", s.router.address)
	}
	return s.retryIfTokenChanged(errorOfStatus(s.router.address, err))
}

// retryIfTokenChanged makes the rejection of the stream's token transient, if the token was replaced since.
func (s *stream) retryIfTokenChanged(failure *Error) *Error {
	if failure.Code == "UNAUTHENTICATED" && s.router.client.token.current() != s.token {
		failure.kind = ErrUnavailable
	}
	return failure
}
