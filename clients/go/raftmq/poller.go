package raftmq

import (
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// chunk is the result of one poll: consecutive records of one partition.
type chunk struct {
	next     *pb.OffsetToCommit // nil if no records arrived in time
	messages []*Message
	missed   uint64
	bytes    int
	err      error
}

// poller fetches the records of one assignment. While the handler keeps up, it asks for whole batches, and fetches the
// next chunk during the current one.
type poller struct {
	member     *member
	assignment *assignment
	budget     *responseBudget
	positions  map[topicPartition]*pb.OffsetToCommit
	ahead      chan chunk // nil unless a poll is in flight
	cancel     context.CancelFunc
}

func (p *poller) next(ctx context.Context) chunk {
	if p.ahead == nil {
		p.start(ctx)
	}
	found := <-p.ahead
	p.cancel()
	p.ahead = nil
	if found.next != nil {
		p.positions[partitionOf(found.next)] = found.next
		if p.budget.isFull() {
			p.start(ctx)
		}
	}
	return found
}

// rewind makes the next poll of a partition start at an offset of its last chunk.
func (p *poller) rewind(in *pb.OffsetToCommit, offset uint64) {
	p.stop()
	position := proto.CloneOf(in)
	position.Offset = offset
	p.positions[partitionOf(in)] = position
}

// stop discards the poll in flight, if any.
func (p *poller) stop() {
	if p.ahead != nil {
		p.cancel()
		<-p.ahead
		p.ahead = nil
	}
}

func (p *poller) start(ctx context.Context) {
	request := &pb.PollRequest{
		Group:          p.member.config.Group,
		MemberId:       p.assignment.memberID,
		MemberEpoch:    p.assignment.epoch,
		MaxBytes:       p.budget.size(),
		MaxWait:        durationpb.New(pollWait),
		Positions:      slices.Collect(maps.Values(p.positions)),
		AcceptsBatches: p.budget.isFull(),
		AcceptsEmpty:   true,
	}
	ahead := make(chan chunk, 1)
	p.ahead = ahead
	ctx, p.cancel = context.WithCancel(ctx)
	go func() { ahead <- poll(ctx, p.member.groups, request) }()
}

func poll(ctx context.Context, groups pb.GroupsClient, request *pb.PollRequest) chunk {
	response, err := groups.Poll(ctx, request, retryPolicy{idempotent: true, isDownload: true})
	if err != nil || response.Next == nil {
		return chunk{err: err}
	}
	found := chunk{next: response.Next, missed: response.Missed, bytes: proto.Size(response)}
	for _, stored := range response.Records {
		found.messages = append(found.messages, newMessage(found.next.Topic, found.next.Partition, stored))
	}
	for _, batch := range response.Batches {
		if !found.addBatch(batch, response.FirstOffset) {
			request.AcceptsBatches = false // the node then returns what is readable, or says what is broken
			return poll(ctx, groups, request)
		}
	}
	return found
}

// addBatch adds the records of a batch from an offset on, and reports whether it could be decoded.
func (c *chunk) addBatch(batch *pb.StoredBatch, first uint64) bool {
	const sparseFlag = 1 << 2
	var set pb.RecordSet
	if proto.Unmarshal(batch.Records, &set) != nil || len(set.Records) != int(batch.Header.GetCount()) {
		return false
	}
	appended := time.UnixMilli(batch.AppendTimeMs)
	for i, record := range set.Records {
		offset := batch.BaseOffset + uint64(i)
		if batch.Header.Flags&sparseFlag != 0 {
			offset, record.OffsetDelta = batch.BaseOffset+uint64(record.GetOffsetDelta()), nil
		}
		if offset >= first {
			c.messages = append(c.messages, &Message{Record: record, Topic: c.next.Topic, Partition: c.next.Partition, Offset: offset, AppendTime: appended})
		}
	}
	return true
}
