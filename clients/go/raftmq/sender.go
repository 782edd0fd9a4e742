package raftmq

import (
	"cmp"
	"context"
	"errors"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// maxBatchSpan limits the time between a batch's first and last record. The batch is retried until the delivery timeout
// of the last, so the others are retried for at most this much longer than their own.
const maxBatchSpan = time.Second

type batch struct {
	producer   *Producer
	entries    []entry
	size       int
	firstAt    time.Time
	lastAt     time.Time
	isSealed   bool
	isFinished bool
	done       chan struct{} // closed once every entry has its receipt or error
}

type entry struct {
	data       []byte
	priority   uint32
	needsCheck bool // the record has fields whose limits the node must check
	receipt    Receipt
	err        *Error
	standing   *standingFailure // nil once the error is taken; guarded by the producer's mutex
}

// sender delivers the records of one partition, with one batch in flight. The next batch grows meanwhile, so an idle
// producer sends at once and a busy one sends full batches.
//
// The partition recognizes a retry by its sequence number. A number that may have been used is never given to other
// records: the sender moves to the next epoch instead, which also fences the attempts that are still on their way.
type sender struct {
	producer  *Producer
	partition uint32
	newest    *batch // guarded by the producer's mutex

	limit       int // of the records in a request; it is lower while the queue is nearly full
	epoch       uint32
	sequence    uint64
	leader      uint32
	leaderEpoch uint64 // of the last acknowledgement
}

// add puts a record into the open batch, or begins the next. The caller holds the producer's mutex.
func (s *sender) add(record *Record, data []byte) *Delivery {
	p, b, now := s.producer, s.newest, time.Now()
	if b == nil || !s.fits(b, len(data), now) {
		previous := b
		s.seal(previous)
		b = &batch{producer: p, firstAt: now, done: make(chan struct{})}
		s.newest = b
		p.batches++
		p.goroutines.Go(func() { s.send(b, previous) })
	}
	b.lastAt = now
	needsCheck := len(record.Headers) > 0 || record.OffsetDelta != nil || record.TimestampMs|record.DeliverAtMs|record.ExpiresAtMs != 0
	b.entries = append(b.entries, entry{data: data, priority: record.Priority, needsCheck: needsCheck})
	b.size += len(data)
	return &Delivery{b, len(b.entries) - 1}
}

func (s *sender) fits(b *batch, size int, now time.Time) bool {
	p := s.producer
	isRecent := now.Sub(b.firstAt) < min(maxBatchSpan, p.config.DeliveryTimeout/10)
	return !b.isSealed && isRecent && b.size+size <= p.batchBytes && len(b.entries) < maxBatchRecords
}

func (s *sender) seal(b *batch) {
	if p := s.producer; b != nil && !b.isSealed {
		b.isSealed = true
		if p.keyless%p.partitions == int(s.partition) {
			p.keyless++
		}
	}
}

func (s *sender) send(b, previous *batch) {
	p := s.producer
	if previous != nil {
		<-previous.done
	}
	p.mu.Lock()
	s.seal(b)
	p.mu.Unlock()
	ctx, cancel := context.WithDeadline(p.running, b.lastAt.Add(p.config.DeliveryTimeout))
	defer cancel()
	s.deliver(ctx, b.entries)
	s.finish(b)
}

func (s *sender) finish(b *batch) {
	p := s.producer
	var firstErr *Error
	failed := 0
	for i := range b.entries {
		b.entries[i].data = nil
		if err := b.entries[i].err; err != nil {
			firstErr, failed = cmp.Or(firstErr, err), failed+1
		}
	}
	if firstErr != nil {
		p.client.logger.Warn("raftmq: records have failed", "topic", p.config.Topic, "partition", s.partition, "count", failed, "error", firstErr)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for i := range b.entries {
		if e := &b.entries[i]; e.err != nil {
			e.standing = p.failures.add(e.err)
		}
	}
	p.batches--
	p.noteIfIdle()
	p.buffer.Release(int64(b.size + len(b.entries)*recordOverhead))
	b.isFinished = true
	close(b.done)
}

// deliver gives each entry its receipt or error. It splits what the topic does not accept as a whole, because the
// application did not choose the batch.
func (s *sender) deliver(ctx context.Context, entries []entry) {
	for len(entries) > 0 {
		part := entries[:min(len(entries), s.limit)]
		failure := s.produce(ctx, part)
		isAbsent := failure != nil && failure.Outcome == NotApplied
		switch {
		case failure == nil:
			s.limit = min(2*s.limit, maxBatchRecords)
		case isAbsent && len(part) > 1 && failure.Reason == ErrQueueFull:
			s.limit = smallerLimit(len(part), failure)
			continue
		case isAbsent && len(part) > 1 && (failure.Code == codes.InvalidArgument || failure.Reason == ErrMessageTooLarge):
			s.deliver(ctx, part[:len(part)/2]) // only the records that are rejected on their own may fail
			s.deliver(ctx, part[len(part)/2:])
		case hasEnded(ctx):
			unsent := *failure
			unsent.Outcome = NotApplied
			fail(entries, &unsent)
			fail(part, failure)
			return
		default:
			fail(part, failure)
		}
		entries = entries[len(part):]
	}
}

func fail(entries []entry, failure *Error) {
	for i := range entries {
		entries[i].err = failure
	}
}

// smallerLimit returns how many records to try after a queue has rejected count of them.
func smallerLimit(count int, full *Error) int {
	depth, depthErr := strconv.Atoi(full.Metadata["depth"]) // it includes the rejected records
	limit, limitErr := strconv.Atoi(full.Metadata["limit"])
	if full.Metadata["measure"] != "records" || depthErr != nil || limitErr != nil {
		return count / 2
	}
	return max(1, min(count-1, limit-(depth-count)))
}

// produce sends entries as one batch, and gives them their receipts or returns the error.
func (s *sender) produce(ctx context.Context, entries []entry) *Error {
	policy := retryPolicy{idempotent: true, leader: s.leader, alsoRetry: s.isFromDeposedLeader}
	policy.neverRetry = func(failure *Error) bool {
		return failure.Reason == ErrQueueFull && failure.Outcome == NotApplied && len(entries) > 1
	}
	response, err := pb.NewBrokerClient(s.producer.client).Produce(ctx, s.request(entries), policy)
	s.followTopic(ctx, response, err)
	failure, failed := errors.AsType[*Error](err)
	if !failed && (response.Receipt == nil || response.Receipt.BaseOffset == nil) {
		// With one batch in flight, a retry is never so old that its offset is forgotten.
		message := "the partition took the batch for an old retry of another producer with the same id"
		failure, failed = &Error{Reason: ErrOutOfOrderSequence, Code: codes.FailedPrecondition, Outcome: Unknown, Message: message}, true
	}
	if !failed {
		s.sequence += uint64(len(entries))
		s.leader, s.leaderEpoch = response.Header.GetLeaderNodeId(), response.Receipt.LeaderEpoch
		for i := range entries {
			entries[i].receipt = Receipt{s.partition, *response.Receipt.BaseOffset + uint64(i)}
		}
		return nil
	}
	isAbsent := failure.Outcome == NotApplied
	wasForgotten := failure.Reason == ErrUnknownProducer && s.sequence > 0 // it was idle, or the topic is new
	if !isAbsent || wasForgotten || failure.Reason == ErrOutOfOrderSequence {
		s.epoch, s.sequence, s.leaderEpoch = s.epoch+1, 0, 0
	}
	if isAbsent && wasForgotten {
		return s.produce(ctx, entries)
	}
	return failure
}

// followTopic describes the topic again if a response shows that its partitions have changed.
func (s *sender) followTopic(ctx context.Context, response *pb.ProduceResponse, err error) {
	p := s.producer
	p.mu.Lock()
	hasChanged := err == nil && int(response.Header.GetTopicPartitions()) != p.partitions
	if err == nil && !hasChanged {
		p.describedAt = time.Now()
	}
	p.mu.Unlock()
	if hasChanged || errors.Is(err, ErrUnknownPartition) {
		_ = p.describeTopic(ctx) // the next batch tries again
	}
}

// isFromDeposedLeader reports whether a sequence error comes from a node that has not noticed its successor yet, and
// so lacks the batches that the successor acknowledged. An unknown producer whose batch is absent just starts over.
func (s *sender) isFromDeposedLeader(failure *Error) bool {
	epoch, err := strconv.ParseUint(failure.Metadata["leader_epoch"], 10, 64)
	isSequenceError := failure.Reason == ErrOutOfOrderSequence || failure.Reason == ErrUnknownProducer && failure.Outcome != NotApplied
	return isSequenceError && err == nil && epoch < s.leaderEpoch
}

func (s *sender) request(entries []entry) *pb.ProduceRequest {
	header := &pb.BatchHeader{Count: uint32(len(entries)), ProducerId: s.producer.id, ProducerEpoch: s.epoch, FirstSequence: s.sequence}
	request := &pb.ProduceRequest{Topic: s.producer.config.Topic, Partition: &s.partition}
	for _, e := range entries {
		header.RawSize += uint32(len(e.data))
		header.Priority = max(header.Priority, e.priority)
		request.CheckRecords = request.CheckRecords || e.needsCheck
	}
	request.Batch = &pb.RecordBatch{Header: header, Records: make([]byte, 0, header.RawSize)}
	for _, e := range entries {
		request.Batch.Records = append(request.Batch.Records, e.data...)
	}
	s.producer.config.Compression.apply(request.Batch)
	return request
}
