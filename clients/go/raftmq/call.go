package raftmq

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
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
	neverRetry     func(*Error) bool // rejects errors that the caller can handle better
	isDownload     bool              // an attempt outlasts every timeout while its response is arriving
	sentAt         *time.Time        // receives the time of the last attempt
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
	callers := ctx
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
		failure := c.attempt(ctx, n, func(ctx context.Context, l *link) *Error {
			var cancel context.CancelFunc
			if policy.isDownload {
				ctx, cancel = l.whileReceiving(callers, wait+timeout)
			} else {
				ctx, cancel = context.WithTimeout(ctx, wait+timeout)
			}
			defer cancel()
			if policy.sentAt != nil {
				*policy.sentAt = time.Now()
			}
			return c.send(ctx, l, method, request, response, options)
		})
		if failure != nil && failure.Code == codes.DeadlineExceeded {
			if timeouts++; timeouts%c.nodes.usableCount() == 0 {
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
		failure := attempt(c.nodes.pick(policy.leader))
		if failure == nil {
			return nil
		}
		if outcome != Applied && failure.Outcome != NotApplied {
			outcome = failure.Outcome
		}
		failure.Outcome = outcome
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
		if !mayRetry || outcome != NotApplied && !policy.idempotent || policy.neverRetry != nil && policy.neverRetry(failure) {
			return failure
		}
		recent = append(recent[max(0, len(recent)+1-c.nodes.usableCount()):], failure)
		sleep(ctx, max(failure.RetryAfter, rand.N(backoff)))
	}
}

// attempt makes a call on the node's link, once that is verified. If the node is at fault, it is avoided.
func (c *Client) attempt(ctx context.Context, n *node, call func(context.Context, *link) *Error) *Error {
	l, failure := c.nodes.acquire(n)
	if failure != nil {
		return failure
	}
	defer l.calls.Done()
	if !l.isVerified() {
		failure = c.verify(ctx, n, l)
	}
	if failure == nil {
		failure = call(ctx, l)
	}
	if failure != nil && ctx.Err() != context.Canceled && (failure.Code == codes.Unavailable || failure.Code == codes.DeadlineExceeded) {
		c.nodes.avoid(n, l)
	}
	return failure
}

// send sends a request once.
func (c *Client) send(ctx context.Context, l *link, method string, request, response any, options []grpc.CallOption) *Error {
	authorized, reject, failure := c.login.authorize(ctx)
	if failure != nil {
		return failure
	}
	var reached peer.Peer
	err := l.conn.Invoke(authorized, method, request, response, append(slices.Clip(options), grpc.Peer(&reached))...)
	if err == nil {
		c.login.wasAccepted.Store(true)
		return c.checkCluster(response)
	}
	if context.Cause(ctx) == errSilent {
		err = status.Error(codes.DeadlineExceeded, errSilent.Error())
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
