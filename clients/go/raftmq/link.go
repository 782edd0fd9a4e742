package raftmq

import (
	"context"
	"errors"
	"math"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
)

const (
	connectTimeout = 3 * time.Second
	// A response counts as arriving while its connection receives progressBytes per progressWindow.
	progressWindow = 2 * time.Second
	progressBytes  = 2048
	// maxDownload ends the wait in any case, because behind a proxy the data may belong to other calls.
	maxDownload = 3 * time.Minute
)

var errSilent = errors.New("the node did not answer in time")

// link is one gRPC channel to an address.
type link struct {
	conn     *grpc.ClientConn
	openedAt time.Time
	calls    sync.WaitGroup
	received atomic.Int64 // bytes
	verified atomic.Bool  // a node of the right cluster has answered on the current connection
}

func openLink(address string, transport credentials.TransportCredentials) (*link, error) {
	l := &link{openedAt: time.Now()}
	var err error
	l.conn, err = grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(transport),
		grpc.WithContextDialer(l.dial),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		// On a slow link, the reply to a ping waits behind data.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: time.Minute}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: connectTimeout,
		}),
	)
	return l, err
}

func (l *link) dial(ctx context.Context, address string) (net.Conn, error) {
	l.verified.Store(false) // the address may lead elsewhere now
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return &countingConn{Conn: conn, received: &l.received}, nil
}

func (l *link) isVerified() bool {
	return l.verified.Load() && l.conn.GetState() == connectivity.Ready
}

// whileReceiving returns a context that ends with errSilent after the timeout, unless data is still arriving then.
func (l *link) whileReceiving(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		sleep(ctx, timeout-progressWindow)
		limit := time.Now().Add(maxDownload)
		for ctx.Err() == nil {
			before := l.received.Load()
			sleep(ctx, progressWindow)
			if l.received.Load()-before < progressBytes || time.Now().After(limit) {
				cancel(errSilent)
			}
		}
	}()
	return ctx, func() { cancel(nil) }
}

type countingConn struct {
	net.Conn
	received *atomic.Int64
}

func (c *countingConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	c.received.Add(int64(count))
	return count, err
}
