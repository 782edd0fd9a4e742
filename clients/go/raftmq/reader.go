package raftmq

import (
	"cmp"
	"context"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// fetchWait is as long as it can be if a silent node is to be left within ten seconds.
const fetchWait = 4 * time.Second

// ReaderConfig configures [Client.Read]. Only Topic is required.
type ReaderConfig struct {
	Topic string
	// Partitions selects what to read. The default is all that the topic has when Read is called.
	Partitions []uint32
	Start      Position
	// StopAtEnd makes Read return after the records that were stored when it was called.
	StopAtEnd bool
}

// Read passes a topic's records to handle, one at a time and in the order of each partition. It needs no group and
// commits nothing, so it suits a replay.
//
// Once it has started, Read outlasts any outage. It returns nil when ctx ends, or else the handler's first error or one
// that no retry can fix. That is [ErrOffsetOutOfRange] if retention removes records before they are read.
func (c *Client) Read(ctx context.Context, config ReaderConfig, handle Handler) error {
	partitions, err := config.Start.listOffsets(ctx, c, config.Topic, config.Partitions)
	if ctx.Err() != nil {
		return nil
	}
	if err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	r := &reader{client: c, config: config, handle: c.tracing.batchHandler(handle), stop: stop}
	readers, ctx := errgroup.WithContext(ctx)
	for _, partition := range partitions {
		readers.Go(func() error { return r.read(ctx, partition) })
	}
	err = readers.Wait()
	return cmp.Or(r.failure, err)
}

type reader struct {
	client *Client
	config ReaderConfig
	handle BatchHandler
	stop   context.CancelFunc

	mu      sync.Mutex // held while the handler runs
	failure error      // of the handler
}

func (r *reader) read(ctx context.Context, bounds *pb.PartitionOffsets) error {
	offset := r.config.Start.offsetIn(bounds)
	isPastEnd := func(offset uint64) bool { return r.config.StopAtEnd && offset >= bounds.LastStableOffset }
	request := &pb.FetchRequest{
		Topic:        r.config.Topic,
		Partition:    &bounds.Partition,
		Offset:       &offset,
		MaxWait:      durationpb.New(fetchWait),
		PlainRecords: true,
	}
	policy := retryPolicy{idempotent: true, isDownload: true}
	for !isPastEnd(offset) {
		response, err := pb.NewBrokerClient(r.client).Fetch(ctx, request, policy)
		switch {
		case hasEnded(ctx):
			return nil
		case isRetriable(err):
			r.client.logger.Warn("raftmq: no records could be fetched", "topic", r.config.Topic, "partition", bounds.Partition, "error", err)
			continue
		case err != nil:
			return err
		}
		for _, stored := range response.Records {
			if isPastEnd(stored.Offset) {
				break
			}
			if err := r.pass(ctx, newMessage(r.config.Topic, bounds.Partition, stored)); err != nil {
				return err
			}
		}
		offset, policy.leader = response.NextOffset, response.Header.GetLeaderNodeId()
	}
	return nil
}

func (r *reader) pass(ctx context.Context, message *Message) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if ctx.Err() != nil {
		return nil
	}
	callRecovering(context.WithoutCancel(ctx), r.handle, []*Message{message}, func(err error) {
		if r.failure = err; err != nil {
			r.stop()
		}
	})
	return r.failure
}
