package raftmq

import (
	"cmp"
	"context"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/keepalive"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const (
	connectTimeout = 3 * time.Second
	// avoidFor is how long a partition's leader is reached through other nodes after a call to it has failed.
	avoidFor = 15 * time.Second
)

// Client is a connection to a cluster. It implements [grpc.ClientConnInterface], and is safe for concurrent use.
type Client struct {
	login       *login
	logger      *slog.Logger
	callTimeout time.Duration
	open        context.Context // ends when the client is closed
	close       context.CancelFunc
	background  sync.WaitGroup

	mu    sync.Mutex // guards the fields of the nodes
	nodes []*node
}

type node struct {
	conn     *grpc.ClientConn
	id       uint32 // 0 until the node has answered
	failedAt time.Time
}

// Connect returns a client once a node has accepted its credentials. The context applies only until then.
func Connect(ctx context.Context, config Config) (*Client, error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	transport, err := transportCredentials(&config)
	if err != nil {
		return nil, err
	}
	c := &Client{
		login:       &login{user: config.User, secret: config.Token, reading: make(chan struct{}, 1)},
		logger:      cmp.Or(config.Logger, slog.Default()),
		callTimeout: cmp.Or(config.CallTimeout, 30*time.Second),
	}
	if config.Password != nil {
		c.login.secret = config.Password
	}
	c.open, c.close = context.WithCancel(context.Background())
	for _, i := range rand.Perm(len(config.Addresses)) { // spreads the clients over the nodes
		conn, err := grpc.NewClient("passthrough:///"+config.Addresses[i],
			grpc.WithTransportCredentials(transport),
			grpc.WithNoProxy(),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
			// On a slow link, the reply to a ping waits behind data.
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: time.Minute}),
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
				MinConnectTimeout: connectTimeout,
			}),
		)
		if err != nil {
			c.Close()
			return nil, invalidArgument("Addresses", "%v", err)
		}
		c.nodes = append(c.nodes, &node{conn: conn})
	}
	if _, err := pb.NewBrokerClient(c).GetServerInfo(ctx, &pb.GetServerInfoRequest{}); err != nil {
		c.Close()
		if failure, ok := err.(*Error); ok && failure.Metadata["last_reason"] == string(ErrUnavailable) {
			failure.Message += "; if the nodes are up, check that TLSFile has their CA and a client certificate"
		}
		return nil, err
	}
	for _, n := range c.nodes {
		c.background.Go(func() { c.identify(n) })
	}
	return c, nil
}

// Close ends all calls and closes the connections. Close producers first, or their buffered records fail.
func (c *Client) Close() {
	c.close()
	c.background.Wait()
	for _, n := range c.nodes {
		n.conn.Close() // it fails only if the connection is already closed
	}
}

// identify learns which node is behind an address, so that batches can go straight to their partition's leader.
func (c *Client) identify(n *node) {
	for c.open.Err() == nil {
		var info pb.GetServerInfoResponse
		failure := c.attempt(c.open, n, attemptTimeout, pb.Broker_GetServerInfo_FullMethodName, &pb.GetServerInfoRequest{}, &info, nil)
		if failure == nil {
			c.mu.Lock()
			n.id = info.Header.GetNodeId()
			c.mu.Unlock()
			return
		}
		sleep(c.open, time.Second)
	}
}

// pick returns the node with the preferred id unless it has failed lately, and else the one that has gone longest
// without a failure. Any node serves any call, so the preference only saves a hop.
func (c *Client) pick(preferred uint32) *node {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.nodes {
		if preferred != 0 && n.id == preferred && time.Since(n.failedAt) > avoidFor {
			return n
		}
	}
	return slices.MinFunc(c.nodes, func(a, b *node) int { return a.failedAt.Compare(b.failedAt) })
}

func (c *Client) avoid(n *node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n.failedAt = time.Now()
}

func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
}
