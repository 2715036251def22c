// Package fulcrum is the client of Fulcrum, a sharded, replicated, transactional key-value store.
//
// A [Client] retries failed requests, applies each write once, changes routers, and resumes scans and watches. Share one
// client in a process. The concurrent calls of all goroutines share messages, and are applied in any order.
//
// Keys are strings of any bytes. [Key] builds them from tuples. Values are bytes, or have the type of a [Codec].
//
// # Errors
//
// Every error is an [*Error], and matches one of the Err variables with [errors.Is]. Every call that takes a context can
// fail with [ErrInvalid] and [ErrUnavailable]. Every write can also fail with [ErrUnknownOutcome]. The documentation of
// a call names its further errors.
package fulcrum

//go:generate sh generate.sh

import (
	"context"
	"sync"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"
)

// Receipt states which consistency level a response achieved, and which replica answered. Concurrent calls can
// return the same receipt, so do not change it. A batch or a scan shows no part of a transaction if all its receipts
// have Whole.
type Receipt = pb.Receipt

type receiptsKey struct{}

// WithReceipts returns a context whose calls pass each receipt to receive. A batch, a page of a range and a commit have
// one per shard group. A lock or lease also reports its renewals. The function must be safe for concurrent use, and
// must not block.
func WithReceipts(ctx context.Context, receive func(*Receipt)) context.Context {
	return context.WithValue(ctx, receiptsKey{}, receive)
}

func reportReceipts(ctx context.Context, receipts []*Receipt) {
	if receive, _ := ctx.Value(receiptsKey{}).(func(*Receipt)); receive != nil {
		for _, receipt := range receipts {
			receive(receipt)
		}
	}
}

// KeyspaceSpec has the settings of a new keyspace. Nil fields have their defaults.
type KeyspaceSpec = pb.KeyspaceSpec

// Client is a client of one cluster. It is safe for concurrent use.
type Client struct {
	timeout     time.Duration
	traceParent func(context.Context) string
	token       *secret[string]
	transport   credentials.TransportCredentials
	// now is the clock of mirrors and of the snapshots of reads. Tests replace it.
	now func() time.Time

	routers routerChoice
	// keyspaces has a *keyspace for each name, and leases is the set of each unreleased releaser.
	keyspaces, leases sync.Map

	lifetime context.Context
	end      context.CancelFunc
}

// releaser is a mirror, or the lease of keys or of a snapshot.
type releaser interface{ release(context.Context) error }

// New returns a client. It needs no cluster, because the first call connects. It fails with [ErrInvalid] if a setting is
// wrong, or if a file with credentials cannot be read.
func New(config Config) (*Client, error) {
	config = config.withDefaults()
	if err := config.check(); err != nil {
		return nil, err
	}
	c := &Client{timeout: config.Timeout, traceParent: config.TraceParent, now: time.Now}
	if c.traceParent == nil {
		c.traceParent = func(context.Context) string { return "" }
	}

	var err error
	if c.token, err = newSecret(config.readToken); err != nil {
		return nil, invalid("cannot read the token: %v", err)
	}
	c.transport = insecure.NewCredentials()
	if config.CAFile != "" {
		files, err := newSecret(config.readTLS)
		if err != nil {
			return nil, invalid("cannot read the files for encryption: %v", err)
		}
		c.transport = reloadingTLS{credentials.NewTLS(nil), files, config.ServerName}
	}

	c.lifetime, c.end = context.WithCancel(context.Background())
	for index, listed := range config.Routers {
		address, err := config.hostPort(listed)
		if err != nil {
			return nil, err
		}
		c.routers.listed = append(c.routers.listed, newRouter(&target{client: c, address: address, index: index}))
	}
	c.routers.current.Store(c.routers.listed[0])
	return c, nil
}

// Close releases the client's leases, locks and snapshots, and closes its mirrors and connections. Unfinished calls and
// watches fail. It always returns nil, because keys that it cannot delete expire by themselves.
func (c *Client) Close() error {
	var releases sync.WaitGroup
	for each := range c.leases.Range {
		releases.Go(func() { _ = each.(releaser).release(context.Background()) })
	}
	releases.Wait()
	c.end()
	return nil
}

// Keyspace returns a handle whose values are bytes. It does not check that the keyspace exists. See also [Typed].
func (c *Client) Keyspace(name string) *Keyspace[[]byte] {
	shared, ok := c.keyspaces.Load(name)
	if !ok {
		shared, _ = c.keyspaces.LoadOrStore(name, newKeyspace(c, name))
	}
	state := shared.(*keyspace)
	return &Keyspace[[]byte]{requests: requests{keyspace: state, session: state.defaultSession}, codec: Bytes}
}

// CreateKeyspace creates a keyspace, and returns its handle. The spec can be nil. It fails with [ErrInvalid] if the
// keyspace exists.
func (c *Client) CreateKeyspace(ctx context.Context, name string, spec *KeyspaceSpec) (*Keyspace[[]byte], error) {
	return c.createKeyspace(ctx, name, spec, never)
}

// EnsureKeyspace is like [Client.CreateKeyspace], but accepts an existing keyspace. It fails with [ErrInvalid] if that
// keyspace can lose what a field of the spec would keep. Nil fields are not compared.
func (c *Client) EnsureKeyspace(ctx context.Context, name string, spec *KeyspaceSpec) (*Keyspace[[]byte], error) {
	ctx, cancel := c.limit(ctx)
	defer cancel()
	lookUp := &pb.GetKeyspaceRequest{Name: name, Required: spec}
	handle, err := c.handleOf(ctx, &retries{}, "Admin/GetKeyspace", lookUp)
	if !hasCode(err, "UNKNOWN_KEYSPACE") {
		return handle, err
	}

	handle, createErr := c.createKeyspace(ctx, name, spec, always)
	if !hasCode(createErr, "INVALID", "UNKNOWN", "PERMISSION_DENIED") {
		return handle, createErr
	}

	// Another call may have created the keyspace. Unless that one is too weak, the first error tells more.
	handle, err = c.handleOf(ctx, &retries{}, "Admin/GetKeyspace", lookUp)
	if err != nil && !hasCode(err, "INVALID") {
		return nil, createErr
	}
	return handle, err
}

func (c *Client) createKeyspace(
	ctx context.Context, name string, spec *KeyspaceSpec, mayRepeat func(context.Context) bool,
) (*Keyspace[[]byte], error) {
	ctx, cancel := c.limit(ctx)
	defer cancel()
	if spec == nil {
		spec = &KeyspaceSpec{}
	}
	request := &pb.CreateKeyspaceRequest{Name: name, Spec: spec}
	return c.handleOf(ctx, &retries{mayRepeat: mayRepeat}, "Admin/CreateKeyspace", request)
}

// handleOf makes a call that returns a keyspace.
func (c *Client) handleOf(
	ctx context.Context, r *retries, method string, request proto.Message,
) (*Keyspace[[]byte], error) {
	found := &pb.Keyspace{}
	if err := c.unary(ctx, r, method, request, found); err != nil {
		return nil, err
	}
	handle := c.Keyspace(found.Name)
	handle.setMode(found.GetOptions().GetMode())
	return handle, nil
}

// DropKeyspace drops a keyspace with all its data.
func (c *Client) DropKeyspace(ctx context.Context, name string) error {
	ctx, cancel := c.limit(ctx)
	defer cancel()
	request := &pb.DropKeyspaceRequest{Name: name}
	err := c.unary(ctx, &retries{mayRepeat: never}, "Admin/DropKeyspace", request, &pb.DropKeyspaceResponse{})
	c.Keyspace(name).noteRangeWrite(Range{}, err)
	return err
}
