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

type batch struct {
	entries  []entry
	size     int
	isSealed bool
	done     chan struct{} // closed once every entry has its receipt or error
}

type entry struct {
	data       []byte
	priority   uint32
	needsCheck bool // the record has fields whose limits the node must check
	receipt    Receipt
	err        error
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

	epoch       uint32
	sequence    uint64
	leader      uint32
	leaderEpoch uint64 // of the last acknowledgement
}

// add puts a record into the open batch, or begins the next. The caller holds the producer's mutex.
func (s *sender) add(record *Record, data []byte) *Delivery {
	p, b := s.producer, s.newest
	if b == nil || b.isSealed || b.size+len(data) > p.batchBytes || len(b.entries) == maxBatchRecords {
		previous, deadline := b, time.Now().Add(p.config.DeliveryTimeout)
		s.seal(previous)
		b = &batch{done: make(chan struct{})}
		s.newest = b
		p.goroutines.Go(func() { s.send(b, previous, deadline) })
	}
	needsCheck := len(record.Headers) > 0 || record.OffsetDelta != nil || record.TimestampMs|record.DeliverAtMs|record.ExpiresAtMs != 0
	b.entries = append(b.entries, entry{data: data, priority: record.Priority, needsCheck: needsCheck})
	b.size += len(data)
	return &Delivery{b, len(b.entries) - 1}
}

func (s *sender) seal(b *batch) {
	if p := s.producer; b != nil && !b.isSealed {
		b.isSealed = true
		if p.keyless%p.partitions == int(s.partition) {
			p.keyless++
		}
	}
}

func (s *sender) send(b, previous *batch, deadline time.Time) {
	p := s.producer
	if previous != nil {
		<-previous.done
	}
	p.mu.Lock()
	s.seal(b)
	p.mu.Unlock()
	ctx, cancel := context.WithDeadline(p.running, deadline)
	defer cancel()
	s.deliver(ctx, b.entries)
	p.mu.Lock()
	defer p.mu.Unlock()
	for i := range b.entries {
		b.entries[i].data, p.failure = nil, cmp.Or(p.failure, b.entries[i].err)
	}
	p.buffer.Release(int64(b.size + len(b.entries)*recordOverhead))
	close(b.done)
}

// deliver gives each entry its receipt or error.
func (s *sender) deliver(ctx context.Context, entries []entry) {
	p := s.producer
	policy := retryPolicy{idempotent: true, leader: s.leader, alsoRetry: s.isFromDeposedLeader}
	response, err := pb.NewBrokerClient(p.client).Produce(ctx, s.request(entries), policy)
	p.mu.Lock()
	hasGrown := int(response.GetHeader().GetTopicPartitions()) > p.partitions
	p.mu.Unlock()
	if hasGrown || errors.Is(err, ErrUnknownPartition) {
		_ = p.describeTopic(ctx) // the next batch tries again
	}
	failure, failed := errors.AsType[*Error](err)
	if !failed {
		s.sequence += uint64(len(entries))
		s.leader, s.leaderEpoch = response.Header.GetLeaderNodeId(), response.Receipt.GetLeaderEpoch()
		for i := range entries {
			entries[i].receipt = Receipt{s.partition, response.Receipt.GetBaseOffset() + uint64(i)}
		}
		return
	}
	isAbsent := failure.Outcome == NotApplied
	wasForgotten := failure.Reason == ErrUnknownProducer && s.sequence > 0 // it was idle, or the topic is new
	if !isAbsent || wasForgotten || failure.Reason == ErrOutOfOrderSequence {
		s.epoch, s.sequence, s.leaderEpoch = s.epoch+1, 0, 0
	}
	switch {
	case isAbsent && wasForgotten:
		s.deliver(ctx, entries)
	case isAbsent && len(entries) > 1 && (failure.Code == codes.InvalidArgument || failure.Reason == ErrMessageTooLarge):
		s.deliver(ctx, entries[:len(entries)/2]) // only the records that are rejected on their own may fail
		s.deliver(ctx, entries[len(entries)/2:])
	default:
		for i := range entries {
			entries[i].err = err
		}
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
	return request
}
