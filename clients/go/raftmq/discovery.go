package raftmq

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const maxDiscoveryInterval = time.Minute

// discover learns which node is behind each address, so that batches can go straight to their partition's leader, and
// finds the other nodes. It runs until the client is closed.
func (c *Client) discover(findsNodes bool) {
	// No topic can have this name, and a request without names would return all topics.
	request := &pb.GetMetadataRequest{Topics: []string{"*"}}
	for interval := time.Second; c.open.Err() == nil; interval = min(4*interval, maxDiscoveryInterval) {
		c.identifyNodes()
		if findsNodes {
			if metadata, err := pb.NewBrokerClient(c).GetMetadata(c.open, request); err == nil {
				c.nodes.update(metadata.Nodes)
				c.identifyNodes()
			}
		}
		sleep(c.open, interval)
	}
}

func (c *Client) identifyNodes() {
	var handshakes sync.WaitGroup
	for _, n := range c.nodes.unidentified() {
		handshakes.Go(func() {
			_ = c.attempt(c.open, n, func(context.Context, *link) *Error { return nil }) // the next round tries again
		})
	}
	handshakes.Wait()
}

// verify asks a new connection for its node and cluster, before any request is sent on it.
func (c *Client) verify(ctx context.Context, n *node, l *link) *Error {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	var info pb.GetServerInfoResponse
	failure := c.send(ctx, l, pb.Broker_GetServerInfo_FullMethodName, &pb.GetServerInfoRequest{}, &info, nil)
	switch {
	case failure == nil:
		c.nodes.identify(n, info.Header.GetNodeId())
		l.verified.Store(true)
		return nil
	case n.isDiscovered && failure.Reason == ErrPreconditionFailed:
		c.nodes.identify(n, 0)
		return unavailable("%s", failure.Message)
	case failure.Reason == ErrPreconditionFailed:
		c.nodes.avoid(n, l)
	}
	failure.Outcome = NotApplied
	return failure
}

// checkCluster fails if a response comes from another cluster than the first one did.
func (c *Client) checkCluster(response any) *Error {
	withHeader, ok := response.(interface{ GetHeader() *pb.ResponseHeader })
	if !ok || withHeader.GetHeader().GetClusterId() == "" {
		return nil
	}
	found := withHeader.GetHeader().ClusterId
	c.clusterID.CompareAndSwap(nil, &found)
	if expected := *c.clusterID.Load(); found != expected {
		message := fmt.Sprintf("this client is connected to cluster %s, but a node of cluster %s answered", expected, found)
		return &Error{Reason: ErrPreconditionFailed, Code: codes.FailedPrecondition, Outcome: Unknown, Message: message}
	}
	return nil
}

func addressOf(info *pb.NodeInfo) string {
	return net.JoinHostPort(info.Host, fmt.Sprint(info.Port))
}
