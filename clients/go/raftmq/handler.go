package raftmq

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"
)

const maxRetryDelay = 30 * 24 * time.Hour

// Handler processes one message. Delivery is at least once, so it must tolerate duplicates. Its context ends when the
// message's lease or the member's session is lost, or could not be renewed for its whole length. It does not end at a
// shutdown, which waits for the handler.
type Handler func(ctx context.Context, message *Message) error

// BatchHandler is a [Handler] for several messages of one partition. Its result applies to all of them.
type BatchHandler func(ctx context.Context, messages []*Message) error

// ErrDeadLetter, or an error that wraps it, tells a worker to make the message a dead letter without further attempts.
var ErrDeadLetter = errors.New("dead letter")

// RetryAfter wraps a handler's error, and tells a worker to retry the message after the delay instead of the group's
// backoff. The attempt counts as failed. The delay is limited to 30 days.
func RetryAfter(err error, delay time.Duration) error {
	return &retryAfterError{cause: err, delay: min(max(delay, 0), maxRetryDelay)}
}

type retryAfterError struct {
	cause error
	delay time.Duration
}

func (e *retryAfterError) Error() string { return fmt.Sprintf("%v (retry after %v)", e.cause, e.delay) }
func (e *retryAfterError) Unwrap() error { return e.cause }

type panicError struct {
	value any
	stack []byte
}

func (e *panicError) Error() string { return fmt.Sprintf("panic: %v", e.value) }

var errGoexit = errors.New("the handler called runtime.Goexit")

// callRecovering calls a handler, and passes its result to finish. That is an error if the handler panics, or if it
// ends its goroutine with [runtime.Goexit], in which case callRecovering does not return.
func callRecovering(ctx context.Context, handle BatchHandler, messages []*Message, finish func(error)) {
	err := errGoexit
	defer func() {
		if value := recover(); value != nil {
			err = &panicError{value: value, stack: debug.Stack()}
		}
		finish(err)
	}()
	err = handle(ctx, messages)
}
