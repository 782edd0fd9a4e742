package raftmq

import (
	"cmp"
	"context"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// Client is a connection to a cluster. It implements [grpc.ClientConnInterface], and is safe for concurrent use.
type Client struct {
	login       *login
	logger      *slog.Logger
	tracing     Tracing
	callTimeout time.Duration
	nodes       *nodeSet
	producers   busyProducers
	clusterID   atomic.Pointer[string] // of the first response
	open        context.Context        // ends when the client is closed
	close       context.CancelFunc
	background  sync.WaitGroup
}

// Connect returns a client once a node has accepted its credentials. The context applies only until then.
//
// The client stays with that cluster. If an address later leads to another one, calls fail with
// [ErrPreconditionFailed].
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
		tracing:     config.Tracing,
		producers:   busyProducers{producers: map[*Producer]struct{}{}},
		callTimeout: cmp.Or(config.CallTimeout, 30*time.Second),
	}
	if config.Password != nil {
		c.login.secret = config.Password
	}
	c.open, c.close = context.WithCancel(context.Background())
	c.nodes = &nodeSet{transport: transport, open: c.open}
	for _, i := range rand.Perm(len(config.Addresses)) { // spreads the clients over the nodes
		c.nodes.nodes = append(c.nodes.nodes, &node{address: config.Addresses[i]})
	}
	if _, err := pb.NewBrokerClient(c).GetServerInfo(ctx, &pb.GetServerInfoRequest{}); err != nil {
		c.Close()
		if failure, ok := err.(*Error); ok && failure.Metadata["last_reason"] == string(ErrUnavailable) {
			failure.Message += "; if the nodes are up, check that TLSFile has their CA and a client certificate"
		}
		return nil, err
	}
	c.background.Go(func() { c.discover(!config.DisableDiscovery) })
	return c, nil
}

// Close closes the open producers, whose buffered records get ten seconds, and returns their errors. It then ends all
// calls and closes the connections.
func (c *Client) Close() error {
	err := c.producers.closeAll()
	c.close()
	c.background.Wait()
	c.nodes.close()
	return err
}

// Ping is for health checks. It returns nil once a node says that it is ready for clients, and otherwise the reasons,
// when the context ends or after five seconds.
func (c *Client) Ping(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	return c.retry(ctx, retryPolicy{idempotent: true}, func(n *node) *Error {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		return c.attempt(ctx, n, func(ctx context.Context, l *link) *Error {
			var info pb.GetServerInfoResponse
			failure := c.send(ctx, l, pb.Broker_GetServerInfo_FullMethodName, &pb.GetServerInfoRequest{}, &info, nil)
			if failure == nil && len(info.Unready) > 0 {
				return unavailable("%s", strings.Join(info.Unready, "; "))
			}
			return failure
		})
	})
}
