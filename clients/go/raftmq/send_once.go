package raftmq

import (
	"context"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// SendOnce appends a record unless the topic remembers its id, in which case it returns the first receipt. Unlike a
// [Producer], it also deduplicates what the application sends again, as after a restart. The id has 1 to 256 bytes,
// and the topic's message id window says how long it is remembered.
//
// A repeated record must be identical, so no trace headers are added.
func (c *Client) SendOnce(ctx context.Context, topic, id string, record *Record) (receipt Receipt, isDuplicate bool, err error) {
	if id == "" {
		return Receipt{}, false, invalidArgument("id", "must not be empty")
	}
	if record == nil {
		return Receipt{}, false, invalidArgument("record", "must not be nil")
	}
	request := &pb.ProduceRequest{Topic: topic, MessageId: id, Records: []*Record{record}}
	response, err := pb.NewBrokerClient(c).Produce(ctx, request, Idempotent())
	if err != nil {
		return Receipt{}, false, err
	}
	stored := response.Receipt
	return Receipt{Partition: stored.GetPartition(), Offset: stored.GetBaseOffset()}, stored.GetDuplicate(), nil
}
