package raftmq

import (
	"cmp"
	"context"
	"io"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/types/known/durationpb"
)

const (
	// attemptTimeout is how long a node may be silent before the next one is tried. A long poll's wait is added.
	attemptTimeout = 5 * time.Second
	firstBackoff   = 20 * time.Millisecond
	maxBackoff     = 500 * time.Millisecond
	// loginPatience is how long a call waits for new credentials. The cluster and a password's file never change at
	// the same moment.
	loginPatience = 15 * time.Second
)

// retryPolicy is a call option that changes how a call is retried.
type retryPolicy struct {
	grpc.EmptyCallOption
	idempotent     bool
	attemptTimeout time.Duration     // 0 selects the default
	leader         uint32            // the node to prefer, or 0
	alsoRetry      func(*Error) bool // accepts errors that the node does not call retriable
}

// Idempotent is a call option for the generated stubs. It declares that the request is safe to repeat, as a Produce
// with a message id is. Without it, a call that changes something is not retried once its outcome is unknown.
func Idempotent() grpc.CallOption { return retryPolicy{idempotent: true} }

// keepAlivePolicy gives up on a silent node early enough to renew a lease or session through another one.
func keepAlivePolicy(lifetime time.Duration) retryPolicy {
	return retryPolicy{idempotent: true, attemptTimeout: min(max(lifetime/4, time.Second), attemptTimeout)}
}

// Invoke makes a unary call for the generated stubs. It retries on other nodes until the context ends.
func (c *Client) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	policy := retryPolicy{idempotent: slices.Contains(readOnlyMethods, method)}
	for _, option := range options {
		if given, ok := option.(retryPolicy); ok {
			policy = given
		}
	}
	var wait time.Duration
	if poll, ok := request.(interface{ GetMaxWait() *durationpb.Duration }); ok {
		wait = poll.GetMaxWait().AsDuration()
	}
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, wait+c.callTimeout)
		defer cancel()
	}
	timeout := cmp.Or(policy.attemptTimeout, attemptTimeout)
	if !policy.idempotent {
		deadline, _ := ctx.Deadline()
		timeout = time.Until(deadline) // an attempt that timed out could not be repeated
	}
	timeouts := 0
	return c.retry(ctx, policy, func(n *node) *Error {
		failure := c.attempt(ctx, n, wait+timeout, method, request, response, options)
		if failure != nil && failure.Code == codes.DeadlineExceeded {
			if timeouts++; timeouts%len(c.nodes) == 0 {
				timeout *= 2 // every node has had its turn, so the link or the request is slow
			}
		}
		return failure
	})
}

// retry makes attempts until one succeeds or must not be repeated. The outcome of its error covers all of them.
func (c *Client) retry(ctx context.Context, policy retryPolicy, attempt func(*node) *Error) error {
	outcome := NotApplied
	var recent []*Error // one for each node, because a node that is down says nothing about the others
	var firstRejected time.Time
	for backoff := firstBackoff; ; backoff = min(2*backoff, maxBackoff) {
		if c.open.Err() != nil {
			return closedError("client", outcome)
		}
		if hasEnded(ctx) {
			return contextError(ctx, outcome, recent...)
		}
		n := c.pick(policy.leader)
		failure := attempt(n)
		if failure == nil {
			return nil
		}
		if outcome != Applied && failure.Outcome != NotApplied {
			outcome = failure.Outcome
		}
		failure.Outcome = outcome
		if (failure.Code == codes.Unavailable || failure.Code == codes.DeadlineExceeded) && ctx.Err() != context.Canceled {
			c.avoid(n)
		}
		if hasEnded(ctx) || c.open.Err() != nil {
			continue // the attempt was cut short, so its error says nothing new
		}
		mayRetry := failure.Retriable || policy.alsoRetry != nil && policy.alsoRetry(failure)
		if failure.Reason == ErrUnauthenticated {
			firstRejected = cmp.Or(firstRejected, time.Now())
			// Credentials that have never worked are simply wrong.
			mayRetry = c.login.secret != nil && c.login.wasAccepted.Load() && time.Since(firstRejected) < loginPatience
		} else {
			firstRejected = time.Time{}
		}
		if !mayRetry || outcome != NotApplied && !policy.idempotent {
			return failure
		}
		recent = append(recent[max(0, len(recent)+1-len(c.nodes)):], failure)
		sleep(ctx, max(failure.RetryAfter, rand.N(backoff)))
	}
}

func hasEnded(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ctx.Err() != nil || ok && !time.Now().Before(deadline)
}

func (c *Client) attempt(ctx context.Context, n *node, timeout time.Duration, method string, request, response any, options []grpc.CallOption) *Error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	ctx, reject, failure := c.login.authorize(ctx)
	if failure != nil {
		return failure
	}
	var reached peer.Peer
	err := n.conn.Invoke(ctx, method, request, response, append(slices.Clip(options), grpc.Peer(&reached))...)
	if err == nil {
		c.login.wasAccepted.Store(true)
		return nil
	}
	failure = errorFromStatus(err)
	if reached.Addr == nil {
		failure.Outcome = NotApplied // there was no connection to send the request on
	}
	if failure.Reason == ErrUnauthenticated {
		reject()
	}
	return failure
}

// NewStream opens a stream for the generated stubs, on a node that is up. A stream that fails is not resumed, because
// only the caller knows where to continue. Open a new one, which goes to another node.
func (c *Client) NewStream(ctx context.Context, description *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	opening, cancel := context.WithTimeout(ctx, c.callTimeout)
	defer cancel()
	var opened grpc.ClientStream
	err := c.retry(opening, retryPolicy{}, func(n *node) *Error {
		authorized, reject, failure := c.login.authorize(ctx)
		if failure != nil {
			return failure
		}
		inner, err := n.conn.NewStream(authorized, description, method, options...)
		if err != nil {
			failure = errorFromStatus(err)
			failure.Outcome = NotApplied
			return failure
		}
		opened = &stream{ClientStream: inner, ctx: ctx, client: c, node: n, reject: reject}
		return nil
	})
	return opened, err
}

type stream struct {
	grpc.ClientStream
	ctx    context.Context
	client *Client
	node   *node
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
		s.client.avoid(s.node)
	}
	return failure
}
