package raftmq

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const (
	extendRetryDelay = 100 * time.Millisecond
	maxTokens        = 10_000 // in one call
)

// lease is shared by the messages that one response brought from one partition.
type lease struct {
	ctx        context.Context // ends when the lease is lost
	end        context.CancelCauseFunc
	partition  uint32
	expiry     *time.Timer  // fires when the lease must have ended
	unfinished atomic.Int32 // the messages that wait for a handler or are in one

	// These are guarded by the mutex of the leaseKeeper.
	open   map[uint64][]byte // the tokens of the unsettled messages, by offset
	length time.Duration
	due    time.Time // of the next extension
}

// leaseKeeper extends a worker's leases until their messages are settled, with one call for all leases of a partition.
type leaseKeeper struct {
	ctx        context.Context
	queue      pb.QueueClient
	config     WorkerConfig
	logger     *slog.Logger
	goroutines sync.WaitGroup

	mu         sync.Mutex
	partitions map[uint32]*partitionLeases
}

type partitionLeases struct {
	leases  map[*lease]struct{}
	changed signal
}

// hold starts to extend the lease of messages from one partition. It was granted no earlier than granted.
func (k *leaseKeeper) hold(messages []*pb.QueueMessage, granted time.Time, length time.Duration) *lease {
	l := &lease{partition: messages[0].Partition, open: make(map[uint64][]byte, len(messages))}
	for _, message := range messages {
		l.open[message.Offset] = message.Token
	}
	l.unfinished.Store(int32(len(messages)))
	l.ctx, l.end = context.WithCancelCause(k.ctx)
	l.length, l.due = length, granted.Add(length/3)
	l.expiry = time.AfterFunc(length, func() {
		message := "the lease could not be extended in time, so another worker may have the message"
		k.lose(l, &Error{Reason: ErrLeaseExpired, Code: codes.FailedPrecondition, Outcome: Unknown, Message: message})
	})

	k.mu.Lock()
	defer k.mu.Unlock()
	partition := k.partitions[l.partition]
	if partition == nil {
		partition = &partitionLeases{leases: map[*lease]struct{}{}, changed: newSignal()}
		k.partitions[l.partition] = partition
		k.goroutines.Go(func() { k.keep(partition) })
	}
	partition.leases[l] = struct{}{}
	partition.changed.notify()
	return l
}

// forget stops extending the lease for a message that is settled.
func (k *leaseKeeper) forget(l *lease, offset uint64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(l.open, offset)
	if len(l.open) == 0 {
		delete(k.partitions[l.partition].leases, l)
		l.expiry.Stop()
		l.end(nil)
	}
}

// lose ends the context of a lease's handlers.
func (k *leaseKeeper) lose(l *lease, cause error) {
	k.mu.Lock()
	offsets, isNews := slices.Sorted(maps.Keys(l.open)), l.ctx.Err() == nil
	l.end(cause)
	k.mu.Unlock()
	if isNews {
		k.logger.Warn("raftmq: a lease was lost", "partition", l.partition, "offset", offsets[0], "count", len(offsets), "error", cause)
	}
}

func (k *leaseKeeper) keep(partition *partitionLeases) {
	for k.ctx.Err() == nil {
		if wait := k.untilDue(partition); wait > 0 {
			partition.changed.wait(k.ctx, wait)
		} else {
			k.extend(partition)
		}
	}
}

func (k *leaseKeeper) untilDue(partition *partitionLeases) time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	wait := time.Hour
	for l := range partition.leases {
		wait = min(wait, time.Until(l.due))
	}
	return wait
}

func (k *leaseKeeper) extend(partition *partitionLeases) {
	leases, tokens, shortest := k.snapshot(partition)
	if len(leases) == 0 {
		return
	}
	request := &pb.ExtendRequest{Topic: k.config.Topic, Group: k.config.Group, Tokens: tokens}
	if k.config.Lease != 0 {
		request.Lease = durationpb.New(k.config.Lease)
	}
	ctx, cancel := context.WithTimeout(k.ctx, max(shortest, 2*time.Second))
	defer cancel()
	sent := time.Now()
	response, err := k.queue.Extend(ctx, request, keepAlivePolicy(shortest))
	for i, err := range tokenErrors(len(leases), response, err) {
		k.note(leases[i], sent, response.GetLease().AsDuration(), err)
	}
}

// snapshot returns a partition's leases, a token of each, and the shortest length.
func (k *leaseKeeper) snapshot(partition *partitionLeases) (leases []*lease, tokens [][]byte, shortest time.Duration) {
	k.mu.Lock()
	defer k.mu.Unlock()
	shortest = time.Minute
	for l := range partition.leases {
		for _, token := range l.open {
			leases, tokens, shortest = append(leases, l), append(tokens, token), min(shortest, l.length)
			break
		}
		if len(leases) == maxTokens {
			break
		}
	}
	return leases, tokens, shortest
}

// note records the result of an extension. The node reports the length, which follows the group's current setting.
func (k *leaseKeeper) note(l *lease, sent time.Time, length time.Duration, err error) {
	isLost := err != nil && !isRetriable(err)
	if isLost && l.unfinished.Load() > 0 { // otherwise the settlements may have ended it, and they report any loss
		k.lose(l, err)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	switch {
	case isLost:
		delete(k.partitions[l.partition].leases, l)
		l.expiry.Stop()
	case err != nil:
		l.due = time.Now().Add(extendRetryDelay)
	case len(l.open) > 0:
		l.length, l.due = length, sent.Add(length/3)
		l.expiry.Reset(length)
	}
}
