package raftmq

import (
	"context"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
)

// NewStream opens a stream for the generated stubs, on a node that is up. A stream that fails is not resumed, because
// only the caller knows where to continue. Open a new one, which goes to another node.
func (c *Client) NewStream(ctx context.Context, description *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	opening, cancel := context.WithTimeout(ctx, c.callTimeout)
	defer cancel()
	var opened grpc.ClientStream
	err := c.retry(opening, retryPolicy{}, func(n *node) *Error {
		return c.attempt(opening, n, func(_ context.Context, l *link) *Error {
			authorized, reject, failure := c.login.authorize(ctx)
			if failure != nil {
				return failure
			}
			inner, err := l.conn.NewStream(authorized, description, method, options...)
			if err != nil {
				failure = errorFromStatus(err)
				failure.Outcome = NotApplied
				return failure
			}
			l.calls.Add(1)
			context.AfterFunc(inner.Context(), l.calls.Done)
			opened = &stream{ClientStream: inner, ctx: ctx, client: c, node: n, link: l, reject: reject}
			return nil
		})
	})
	return opened, err
}

type stream struct {
	grpc.ClientStream
	ctx    context.Context
	client *Client
	node   *node
	link   *link
	reject func()
}

func (s *stream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err == nil || err == io.EOF {
		return err
	}
	if hasEnded(s.ctx) {
		return contextError(s.ctx, Unknown)
	}
	failure := errorFromStatus(err)
	switch failure.Code {
	case codes.Unauthenticated:
		s.reject()
	case codes.Unavailable:
		s.client.nodes.avoid(s.node, s.link)
	}
	return failure
}
