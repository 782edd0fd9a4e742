package raftmq

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// commitInterval bounds the work that is repeated after a crash, or that an evicted member does unawares.
const commitInterval = time.Second

type topicPartition struct {
	topic     string
	partition uint32
}

func partitionOf(offset *pb.OffsetToCommit) topicPartition {
	return topicPartition{offset.Topic, offset.Partition}
}

type handledOffset struct {
	topicID uint64
	offset  uint64
}

// committer commits the offsets of one assignment in the background.
type committer struct {
	member     *member
	assignment *assignment
	changed    signal

	mu          sync.Mutex
	uncommitted map[topicPartition]handledOffset
}

// advance notes that the records of a partition are handled up to, but not including, the offset.
func (c *committer) advance(in *pb.OffsetToCommit, offset uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.uncommitted[partitionOf(in)] = handledOffset{in.TopicId, offset}
	c.changed.notify()
}

// run commits until ctx ends, or returns an error that no retry can fix.
func (c *committer) run(ctx context.Context) error {
	for c.changed.wait(ctx, time.Minute); ctx.Err() == nil; c.changed.wait(ctx, time.Minute) {
		if err := c.commit(ctx); err != nil && !hasEnded(ctx) {
			if !isTransient(err) {
				return err
			}
			c.member.logger.Warn("raftmq: records may be delivered again", "error", err)
			c.changed.notify()
		}
		sleep(ctx, commitInterval)
	}
	return nil
}

func (c *committer) commit(ctx context.Context) error {
	c.mu.Lock()
	sent := maps.Clone(c.uncommitted)
	c.mu.Unlock()
	var offsets []*pb.OffsetToCommit
	for key, handled := range sent {
		offsets = append(offsets, &pb.OffsetToCommit{Topic: key.topic, Partition: key.partition, TopicId: handled.topicID, Offset: handled.offset})
	}
	if err := c.send(ctx, offsets); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.uncommitted, func(key topicPartition, handled handledOffset) bool { return sent[key] == handled })
	return nil
}

func (c *committer) send(ctx context.Context, offsets []*pb.OffsetToCommit) error {
	if len(offsets) == 0 {
		return nil
	}
	m, a := c.member, c.assignment
	request := &pb.CommitOffsetsRequest{Group: m.config.Group, MemberId: a.memberID, MemberEpoch: a.epoch, Offsets: offsets}
	response, err := m.groups.CommitOffsets(ctx, request, keepAlivePolicy(2*stopTimeout))
	for _, refused := range response.GetRefused() {
		m.logger.Warn("raftmq: an offset was not committed", "topic", refused.Topic, "partition", refused.Partition, "error", ErrorFromProto(refused.Error))
	}
	return err
}

// commitStart commits the configured start for the assigned partitions that the group has never read.
func (c *committer) commitStart(ctx context.Context, client *Client) error {
	config := c.member.config
	if config.Start == (Position{}) {
		return nil // Poll starts there automatically
	}
	for _, assigned := range c.assignment.partitions {
		unread, err := unreadPartitions(ctx, client, config, assigned)
		if err != nil {
			return err
		}
		if len(unread) == 0 {
			continue
		}
		bounds, err := config.Start.listOffsets(ctx, client, assigned.Topic, unread)
		if err != nil {
			return err
		}
		var offsets []*pb.OffsetToCommit
		for _, partition := range bounds {
			offset := config.Start.offsetIn(partition)
			offsets = append(offsets, &pb.OffsetToCommit{Topic: assigned.Topic, TopicId: assigned.TopicId, Partition: partition.Partition, Offset: offset})
		}
		if err := c.send(ctx, offsets); err != nil {
			return err
		}
	}
	return nil
}

// unreadPartitions returns the assigned partitions without an offset. A partition that is added to a topic which
// the group already reads gets offset 0 from the coordinator, so none of its records is skipped.
func unreadPartitions(ctx context.Context, client *Client, config ConsumerConfig, assigned *pb.TopicPartitions) ([]uint32, error) {
	request := &pb.FetchOffsetsRequest{Group: config.Group, Topics: []*pb.TopicPartitions{{Topic: assigned.Topic}}}
	committed, err := pb.NewGroupsClient(client).FetchOffsets(ctx, request)
	if err != nil {
		return nil, err
	}
	unread := slices.DeleteFunc(slices.Clone(assigned.Partitions), func(partition uint32) bool {
		return slices.ContainsFunc(committed.Offsets, func(offset *pb.CommittedOffset) bool { return offset.Partition == partition })
	})
	return unread, nil
}
