package fulcrum_test

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
)

// tcpProxy breaks connections to the router.
type tcpProxy struct {
	address string
	// A muted proxy forwards requests, but drops responses. One that is down closes new connections. A slow one forwards
	// about 40 kB of requests per second.
	isMuted, isDown, isSlow atomic.Bool
	sockets                 sync.Map
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(data []byte) (int, error) { return f(data) }

func startTCPProxy(t *testing.T) *tcpProxy { return startTCPProxyAt(t, "127.0.0.1:0", router) }

func startTCPProxyAt(t *testing.T, address, target string) *tcpProxy {
	listener := must(net.Listen("tcp", address))
	p := &tcpProxy{address: listener.Addr().String()}
	t.Cleanup(func() {
		listener.Close()
		p.cut()
	})
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go p.serve(client, target)
		}
	}()
	return p
}

func (p *tcpProxy) serve(client net.Conn, target string) {
	defer client.Close()
	server, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer server.Close()
	if p.isDown.Load() {
		return
	}
	p.sockets.Store(client, nil)

	// A connection that has lost bytes stays muted.
	hasDropped := false
	go io.Copy(writerFunc(func(data []byte) (int, error) {
		if hasDropped = hasDropped || p.isMuted.Load(); hasDropped {
			return len(data), nil
		}
		return client.Write(data)
	}), server)
	_, _ = io.Copy(writerFunc(func(data []byte) (int, error) {
		if p.isSlow.Load() {
			time.Sleep(time.Duration(len(data)) * time.Second / 40_000)
		}
		return server.Write(data)
	}), client)
}

// cut closes all connections, as if the router was killed and has restarted.
func (p *tcpProxy) cut() {
	for socket := range p.sockets.Range {
		socket.(net.Conn).Close()
	}
	p.isMuted.Store(false)
}

// proxied returns a client behind a proxy. The client has its id, knows the mode, and has opened both pipelines.
func proxied(t *testing.T) (*tcpProxy, *fulcrum.Client) {
	proxy := startTCPProxy(t)
	client := connect(t, fulcrum.Config{Routers: []string{proxy.address}})
	must(plain(client).Put(ctx, "warm", ""))
	check(client.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		return errOf(plain(client).In(tx).Get(ctx, "warm"))
	}))
	return proxy, client
}

// grpcProxy has the default limits of nginx. It also rejects revoked tokens like a router.
type grpcProxy struct {
	address string
	server  *grpc.ClientConn

	mu sync.Mutex
	// revoked is cancelled when revokedToken stops being valid.
	revokedToken string
	revoked      context.Context
	// seen has the headers and requests of all calls.
	seen []byte
}

func startGRPCProxy(t *testing.T) *grpcProxy {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	p := &grpcProxy{address: listener.Addr().String()}
	p.server = must(grpc.NewClient("passthrough:///"+router, grpc.WithTransportCredentials(insecure.NewCredentials())))
	server := grpc.NewServer(grpc.MaxConcurrentStreams(128), grpc.UnknownServiceHandler(p.serve))
	go server.Serve(listener)
	t.Cleanup(func() {
		server.Stop()
		p.server.Close()
	})
	return p
}

func (p *grpcProxy) record(data []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.seen = append(p.seen, data[:min(len(data), 1000)]...)
}

func (p *grpcProxy) hasSeen(text string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return bytes.Contains(p.seen, []byte(text))
}

// allow accepts a token until the returned function is called.
func (p *grpcProxy) allow(token string) (revoke func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.revokedToken = "Bearer " + token
	p.revoked, revoke = context.WithCancel(ctx)
	return revoke
}

func (p *grpcProxy) serve(_ any, client grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(client)
	headers, _ := metadata.FromIncomingContext(client.Context())
	p.record(fmt.Append(nil, method, headers["traceparent"]))

	ctx, end := context.WithCancelCause(client.Context())
	defer end(nil)
	p.mu.Lock()
	revoked, isRevocable := p.revoked, slices.Contains(headers["authorization"], p.revokedToken)
	p.mu.Unlock()
	if isRevocable {
		details := &pb.Error{Action: pb.ErrorAction_ERROR_ACTION_FIX_REQUEST, Code: "UNAUTHENTICATED"}
		rejection := must(status.New(codes.Unauthenticated, "").WithDetails(details)).Err()
		if revoked.Err() != nil {
			return rejection
		}
		defer context.AfterFunc(revoked, func() { end(rejection) })()
	}

	server, err := p.server.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err == nil {
		go p.forwardRequests(client, server, end)
	}
	for err == nil {
		message := &emptypb.Empty{}
		if err = server.RecvMsg(message); err == nil {
			err = client.SendMsg(message)
		}
	}
	if err == io.EOF {
		return nil
	}
	return cmp.Or(context.Cause(ctx), err)
}

func (p *grpcProxy) forwardRequests(client grpc.ServerStream, server grpc.ClientStream, end func(error)) {
	defer server.CloseSend()
	size := 0
	for message := new(emptypb.Empty); client.RecvMsg(message) == nil; message = new(emptypb.Empty) {
		p.record(message.ProtoReflect().GetUnknown())
		if size += proto.Size(message) + 5; size > 1<<20 {
			p.record([]byte("too large"))
			end(status.Error(codes.Unknown, "the request is too large"))
			return
		}
		_ = server.SendMsg(message)
	}
}
