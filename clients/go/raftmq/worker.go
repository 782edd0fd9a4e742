package raftmq

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const (
	maxConcurrency   = 1000
	defaultBatchSize = 100
)

// WorkerConfig configures [Client.Work]. Topic and Group are required.
type WorkerConfig struct {
	Topic string
	// Group names the queue group, which is created if it does not exist.
	Group string
	// Concurrency is the number of handlers that run at a time, up to 1,000. The default is 1.
	Concurrency int
	// Lease is how long the messages of a crashed worker stay hidden from others. The default is the group's setting.
	Lease time.Duration
	// Prefetch limits the messages that wait for a handler. Within it, a worker keeps a tenth of a second of work
	// ready. The default is 2,000, and a negative value turns prefetching off.
	Prefetch int
	// BatchSize limits the batches of [Client.WorkBatches]. The default is 100.
	BatchSize int
}

// Work passes the messages of a queue to handle, and extends their leases meanwhile. A message is acknowledged if the
// handler returns nil. After an error or a panic, it is retried with the group's backoff; see also [ErrDeadLetter] and
// [RetryAfter].
//
// Work outlasts any outage. It returns nil once ctx has ended and the running handlers have returned, or else the
// error that no retry can fix, such as [ErrPermissionDenied].
func (c *Client) Work(ctx context.Context, config WorkerConfig, handle Handler) error {
	config.BatchSize = 1
	return c.WorkBatches(ctx, config, c.tracing.batchHandler(handle))
}

// WorkBatches is like [Client.Work], but passes the messages that arrive together in one call. It does not wait for a
// batch to fill. After a failure, each message of the batch is retried alone. [ErrDeadLetter] makes all of them dead
// letters, so return it only for a batch of one.
func (c *Client) WorkBatches(ctx context.Context, config WorkerConfig, handle BatchHandler) error {
	if config.Concurrency < 0 || config.Concurrency > maxConcurrency {
		return invalidArgument("Concurrency", "must be from 1 to %d", maxConcurrency)
	}
	if config.BatchSize < 0 || config.BatchSize > maxReceived {
		return invalidArgument("BatchSize", "must be from 1 to %d", maxReceived)
	}
	if config.Lease < 0 {
		return invalidArgument("Lease", "must not be negative")
	}
	background, abort := context.WithCancel(context.WithoutCancel(ctx))
	w := newWorker(background, c, config, handle)
	defer w.leases.goroutines.Wait()
	defer abort()

	err := w.receiveAll(ctx)
	w.settleAll(w.buffer.takeAll(), settlement{kind: releaseUndelivered})
	w.handlers.Wait()
	giveUp := time.AfterFunc(2*stopTimeout, abort) // enough to leave a silent node
	defer giveUp.Stop()
	w.settler.goroutines.Wait()
	return err
}

// worker passes messages from its receiver through its buffer and its handlers to its settler.
type worker struct {
	client   *Client
	config   WorkerConfig
	logger   *slog.Logger
	handle   BatchHandler
	receiver *receiver
	buffer   *prefetchBuffer
	leases   *leaseKeeper
	settler  *settler
	handlers sync.WaitGroup
}

// leasedMessage is the part of a [Message] that only a worker has.
type leasedMessage struct {
	worker     *worker
	lease      *lease
	leader     uint32 // of the partition, or 0 if it is unknown
	offset     uint64 // a copy, because the handler may change the message
	token      []byte
	bytes      int
	receivedAt time.Time
	hasFailed  bool
	isSuspect  bool
	isSettled  bool // by the handler
}

func newWorker(background context.Context, c *Client, config WorkerConfig, handle BatchHandler) *worker {
	queue, logger := pb.NewQueueClient(c), c.logger.With("topic", config.Topic, "group", config.Group)
	w := &worker{client: c, config: config, logger: logger, handle: handle}
	w.receiver = &receiver{queue: queue, config: config}
	w.buffer = &prefetchBuffer{
		concurrency: cmp.Or(config.Concurrency, 1),
		batchSize:   cmp.Or(config.BatchSize, defaultBatchSize),
		limit:       max(0, cmp.Or(config.Prefetch, defaultPrefetch)),
		changed:     newSignal(),
	}
	w.leases = &leaseKeeper{ctx: background, queue: queue, config: config, logger: logger, partitions: map[uint32]*partitionLeases{}}
	w.settler = &settler{ctx: background, queue: queue, config: config, onSettled: w.onSettled, pending: map[settlementKey][]*Message{}}
	return w
}

// receiveAll runs until ctx ends, or returns an error that no retry can fix.
func (w *worker) receiveAll(ctx context.Context) error {
	polling, cancel := withGrace(ctx)
	defer cancel()
	for ctx.Err() == nil {
		w.settleAll(w.buffer.takeStale(), settlement{kind: releaseUndelivered})
		if w.buffer.wanted() == 0 {
			w.buffer.changed.wait(ctx, maxPrefetchAge)
			sleep(ctx, linger)
			continue
		}
		response, granted, err := w.receiver.receive(polling, max(1, w.buffer.wanted()))
		switch {
		case err == nil:
			for range w.buffer.add(w.hold(response, granted)) {
				w.handlers.Go(func() { w.handleAll(ctx) })
			}
		case polling.Err() != nil:
			return nil
		case isRetriable(err):
			w.logger.Warn("raftmq: no messages could be received", "error", err)
		default:
			return err
		}
	}
	return nil
}

// hold converts the messages of a response, and starts to extend their leases.
func (w *worker) hold(response *pb.ReceiveResponse, granted time.Time) []*Message {
	byPartition := map[uint32][]*pb.QueueMessage{}
	for _, wire := range response.Messages {
		byPartition[wire.Partition] = append(byPartition[wire.Partition], wire)
	}
	messages, now := make([]*Message, 0, len(response.Messages)), time.Now()
	for partition, wires := range byPartition {
		lease := w.leases.hold(wires, granted, response.Lease.AsDuration())
		var leader uint32
		if partition == response.Messages[0].Partition { // the header describes only that one
			leader = response.Header.GetLeaderNodeId()
		}
		for _, wire := range wires {
			messages = append(messages, &Message{
				Record:     wire.Record,
				Topic:      w.config.Topic,
				Partition:  partition,
				Offset:     wire.Offset,
				AppendTime: time.UnixMilli(wire.AppendTimeMs),
				Attempt:    int(wire.Attempt),
				leased: &leasedMessage{
					worker:     w,
					lease:      lease,
					leader:     leader,
					offset:     wire.Offset,
					token:      wire.Token,
					bytes:      len(wire.Record.GetKey()) + len(wire.Record.GetValue()),
					receivedAt: now,
					hasFailed:  wire.Failures > 0,
					isSuspect:  response.IsSuspect,
				},
			})
		}
	}
	return messages
}

// handleAll handles batches until the buffer is empty.
func (w *worker) handleAll(running context.Context) {
	var elapsed time.Duration
	for batch := w.buffer.take(0); len(batch) > 0; batch = w.buffer.take(elapsed) {
		leased := batch[0].leased.lease.ctx
		if running.Err() != nil || leased.Err() != nil {
			w.settleAll(batch, settlement{kind: releaseUndelivered})
			continue
		}
		began := time.Now()
		own := append([]*Message(nil), batch...) // the handler may change its slice
		callRecovering(leased, w.handle, own, func(err error) {
			elapsed = max(time.Since(began), time.Microsecond)
			if err != nil {
				w.logFailure(batch, err)
			}
			w.settleAll(batch, settlementFor(err, running.Err() != nil || leased.Err() != nil))
			if err == errGoexit {
				w.handlers.Go(func() { w.handleAll(running) }) // takes this goroutine's place
			}
		})
	}
}

func settlementFor(err error, wasInterrupted bool) settlement {
	if err == nil {
		return settlement{kind: ack}
	}
	description := strings.ToValidUTF8(fmt.Sprintf("%.256v", err), "") // at most the 1,024 bytes that a node accepts
	if errors.Is(err, ErrDeadLetter) {
		return settlement{kind: park, description: description}
	}
	if later, ok := errors.AsType[*retryAfterError](err); ok {
		return settlement{kind: retry, description: description, delay: later.delay, hasDelay: true}
	}
	if wasInterrupted { // a shutdown or an outage is not the message's fault
		return settlement{kind: release}
	}
	return settlement{kind: retry, description: description}
}

func (w *worker) logFailure(batch []*Message, err error) {
	first := batch[0]
	attributes := []any{"partition", first.Partition, "offset", first.Offset, "attempt", first.Attempt, "error", err}
	if len(batch) > 1 {
		attributes = append(attributes, "count", len(batch))
	}
	if panicked, ok := errors.AsType[*panicError](err); ok {
		attributes = append(attributes, "stack", string(panicked.stack))
	}
	w.logger.Warn("raftmq: the handler failed", attributes...)
}

func (w *worker) settleAll(messages []*Message, how settlement) {
	for _, message := range messages {
		if message.leased.isSettled {
			w.onSettled(message, nil)
		} else {
			message.leased.lease.unfinished.Add(-1)
			w.settler.settle(message, how)
		}
	}
}

func (w *worker) onSettled(message *Message, err error) {
	lease := message.leased.lease
	if err != nil && !errors.Is(context.Cause(lease.ctx), ErrLeaseExpired) { // a lost lease was logged
		w.logger.Warn("raftmq: a message may be delivered again", "partition", message.Partition, "offset", message.Offset, "error", err)
	}
	w.leases.forget(lease, message.leased.offset)
	if message.leased.isSuspect {
		w.buffer.noteSuspectSettled()
	}
}

// AckAndPublish acknowledges a worker's message and appends records to its partition, in one atomic step. Of all
// workers that get the message, only one appends its records. Call it from the handler, and return its error.
func (m *Message) AckAndPublish(ctx context.Context, records ...*Record) error {
	if m.leased == nil {
		return invalidArgument("message", "only the message of a queue worker can be acknowledged")
	}
	w := m.leased.worker
	request := &pb.AckAndPublishRequest{Topic: w.config.Topic, Group: w.config.Group, Tokens: [][]byte{m.leased.token}}
	for _, record := range records {
		request.Records = append(request.Records, w.client.tracing.inject(ctx, record))
	}
	if _, err := pb.NewQueueClient(w.client).AckAndPublish(ctx, request, Idempotent()); err != nil {
		return err
	}
	if !m.leased.isSettled {
		m.leased.isSettled = true
		m.leased.lease.unfinished.Add(-1)
	}
	return nil
}
