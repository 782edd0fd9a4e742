package raftmq

import (
	"context"
	"time"
)

// stopTimeout limits each step of a shutdown that needs the cluster. Together, they fit into Kubernetes' default grace
// period of 30 seconds.
const stopTimeout = 5 * time.Second

func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
}

func hasEnded(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ctx.Err() != nil || ok && !time.Now().Before(deadline)
}

// withGrace returns a context that ends stopTimeout after its parent, or after this call if that is later.
func withGrace(parent context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(parent))
	stop := context.AfterFunc(parent, func() {
		sleep(ctx, stopTimeout)
		cancel()
	})
	return ctx, func() {
		stop()
		cancel()
	}
}

// signal wakes one goroutine. A notification that nobody waits for is kept.
type signal chan struct{}

func newSignal() signal { return make(signal, 1) }

func (s signal) notify() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// wait returns at a notification, after the timeout, or when the context ends.
func (s signal) wait(ctx context.Context, timeout time.Duration) {
	select {
	case <-s:
	case <-time.After(timeout):
	case <-ctx.Done():
	}
}
