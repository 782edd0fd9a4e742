package raftmq

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// Position says where to start reading each partition. The zero value is the oldest record.
type Position struct {
	isEnd  bool
	offset uint64
	time   time.Time
}

// AtEnd is the position after the newest record.
func AtEnd() Position { return Position{isEnd: true} }

// AtOffset is the position of an offset, or the nearest one that the partition has.
func AtOffset(offset uint64) Position { return Position{offset: offset} }

// AtTime is the position of the first record that was appended at or after a time.
func AtTime(at time.Time) Position { return Position{time: at} }

// listOffsets returns the bounds of a topic's partitions, or of all if none is given, for [Position.offsetIn].
func (p Position) listOffsets(ctx context.Context, c *Client, topic string, partitions []uint32) ([]*pb.PartitionOffsets, error) {
	request := &pb.ListOffsetsRequest{Topic: topic, Partitions: partitions}
	if !p.time.IsZero() {
		request.AppendedAt = timestamppb.New(p.time)
	}
	response, err := pb.NewBrokerClient(c).ListOffsets(ctx, request)
	return response.GetPartitions(), err
}

func (p Position) offsetIn(partition *pb.PartitionOffsets) uint64 {
	switch {
	case p.isEnd:
		return partition.LastStableOffset // an open transaction's records are still to come
	case !p.time.IsZero():
		return partition.GetOffsetAppendedAt()
	default:
		return min(max(p.offset, partition.LogStartOffset), partition.HighWatermark)
	}
}
