package raftmq

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const (
	// pollWait and pollTimeout are short, because a worker that stops waits for its last poll. Cancelling the poll
	// could lose a response, whose messages would stay leased.
	pollWait    = 2 * time.Second
	pollTimeout = 8 * time.Second
	// linger lets handlers that end together share one acknowledgement and one poll.
	linger         = time.Millisecond
	maxConcurrency = 1000 // a connection carries 1,024 calls at a time
)

// ErrDeadLetter, or an error that wraps it, tells a worker to make the message a dead letter without further attempts.
var ErrDeadLetter = errors.New("dead letter")

// WorkerConfig configures [Client.Work]. Topic and Group are required.
type WorkerConfig struct {
	Topic string
	// Group names the queue group, which is created if it does not exist.
	Group string
	// Concurrency is the number of messages that are handled at a time, up to 1,000. The default is 1.
	Concurrency int
	// Lease is how long the messages of a crashed worker stay hidden from others. The default is the group's setting.
	Lease time.Duration
}

// Work passes the messages of a queue to handle, and extends their leases meanwhile. A message is acknowledged if the
// handler returns nil, and otherwise retried with the group's backoff.
//
// Work outlasts any outage. It returns nil once ctx has ended and the running handlers have returned, or else the
// error that no retry can fix, such as [ErrPermissionDenied].
func (c *Client) Work(ctx context.Context, config WorkerConfig, handle Handler) error {
	if config.Concurrency < 0 || config.Concurrency > maxConcurrency {
		return invalidArgument("Concurrency", "must be from 1 to %d", maxConcurrency)
	}
	w := &worker{config: config, queue: pb.NewQueueClient(c), logger: c.logger.With("topic", config.Topic, "group", config.Group)}
	w.acks = map[uint32]*ackBatch{}
	if config.Lease != 0 {
		w.lease = durationpb.New(config.Lease)
	}
	var handlers sync.WaitGroup
	defer handlers.Wait()
	slots := make(chan struct{}, cmp.Or(config.Concurrency, 1))
	for {
		slots <- struct{}{} // waits until there is capacity for a message
		<-slots
		if sleep(ctx, linger); ctx.Err() != nil {
			return nil
		}
		received, err := w.receive(cap(slots) - len(slots))
		if isRetriable(err) {
			w.logger.Warn("raftmq: no messages could be received", "error", err)
		} else if err != nil {
			return err
		}
		for _, message := range received.GetMessages() {
			slots <- struct{}{}
			handlers.Go(func() {
				defer func() { <-slots }()
				w.process(ctx, message, received.Lease.AsDuration(), handle)
			})
		}
	}
}

type worker struct {
	config WorkerConfig
	queue  pb.QueueClient
	logger *slog.Logger
	lease  *durationpb.Duration

	mu   sync.Mutex
	acks map[uint32]*ackBatch // one for each partition, so that a call succeeds or is retried as a whole
}

type ackBatch struct {
	tokens [][]byte
	send   func() error
}

func (w *worker) receive(count int) (*pb.ReceiveResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), pollTimeout)
	defer cancel()
	request := &pb.ReceiveRequest{
		Topic: w.config.Topic, Group: w.config.Group, Worker: processName(),
		MaxMessages: uint32(count), MaxWait: durationpb.New(pollWait), Lease: w.lease, Fill: true,
	}
	return w.queue.Receive(ctx, request, Idempotent()) // the messages of a lost response return when their lease ends
}

func (w *worker) process(running context.Context, message *pb.QueueMessage, lease time.Duration, handle Handler) {
	topic, group, tokens := w.config.Topic, w.config.Group, [][]byte{message.Token}
	settling := context.WithoutCancel(running)
	leased, cancel := context.WithCancelCause(settling)
	defer cancel(nil) // only after the settlement, which a failover can delay
	go func() { cancel(w.extend(leased, tokens, lease)) }()

	err, isDelivered := running.Err(), running.Err() == nil
	if isDelivered {
		err = handle(leased, &Message{
			Record: message.Record, Topic: topic, Partition: message.Partition, Offset: message.Offset,
			AppendTime: time.UnixMilli(message.AppendTimeMs), Attempt: int(message.Attempt),
		})
	}
	description := strings.ToValidUTF8(fmt.Sprintf("%.256v", err), "") // at most the 1,024 bytes that a node accepts
	switch {
	case err == nil:
		err = w.ack(settling, message)
	case errors.Is(err, ErrDeadLetter):
		err = verdict(w.queue.Park(settling, &pb.ParkRequest{Topic: topic, Group: group, Tokens: tokens, Error: description}, Idempotent()))
	case running.Err() != nil: // the shutdown is not the message's fault
		err = verdict(w.queue.Release(settling, &pb.ReleaseRequest{Topic: topic, Group: group, Tokens: tokens, Undelivered: !isDelivered}, Idempotent()))
	default:
		w.logger.Warn("raftmq: the handler failed", "error", err)
		err = verdict(w.queue.Retry(settling, &pb.RetryRequest{Topic: topic, Group: group, Tokens: tokens, Error: description}, Idempotent()))
	}
	if err != nil {
		w.logger.Warn("raftmq: a message may be delivered again", "error", err)
	}
}

func (w *worker) ack(ctx context.Context, message *pb.QueueMessage) error {
	w.mu.Lock()
	b := w.acks[message.Partition]
	if b == nil {
		b = &ackBatch{}
		b.send = sync.OnceValue(func() error {
			time.Sleep(linger)
			w.mu.Lock()
			delete(w.acks, message.Partition)
			w.mu.Unlock()
			return verdict(w.queue.Ack(ctx, &pb.AckRequest{Topic: w.config.Topic, Group: w.config.Group, Tokens: b.tokens}, Idempotent()))
		})
		w.acks[message.Partition] = b
	}
	b.tokens = append(b.tokens, message.Token)
	w.mu.Unlock()
	return b.send()
}

// extend renews a lease until ctx ends, or returns the error with which the lease was lost. An outage does not count
// as a loss, because leases do not run down while a partition has no leader.
func (w *worker) extend(ctx context.Context, tokens [][]byte, lease time.Duration) error {
	request := &pb.ExtendRequest{Topic: w.config.Topic, Group: w.config.Group, Tokens: tokens, Lease: w.lease}
	for sleep(ctx, lease/3); ctx.Err() == nil; sleep(ctx, lease/3) {
		if err := verdict(w.queue.Extend(ctx, request, keepAlivePolicy(lease))); err != nil && !isRetriable(err) {
			return err
		}
	}
	return nil
}

// verdict returns the error of a call, or else of its first token that failed.
func verdict(response interface{ GetFailures() []*pb.VerdictFailure }, err error) error {
	if failures := response.GetFailures(); len(failures) > 0 {
		return ErrorFromProto(failures[0].Error)
	}
	return err
}

// processName names this process to operators, as a worker or a member.
var processName = sync.OnceValue(func() string {
	host, _ := os.Hostname()
	return fmt.Sprintf("%.100s-%d", host, os.Getpid())
})
