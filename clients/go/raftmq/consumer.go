package raftmq

import (
	"cmp"
	"context"
	"time"

	"golang.org/x/sync/errgroup"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// partitionTurn is how long the records of one partition are handled before the others get their turn.
const partitionTurn = time.Second

// ConsumerConfig configures [Client.Consume]. Topics and Group are required.
type ConsumerConfig struct {
	Topics []string
	Group  string
	// SessionTimeout is how long the partitions of a crashed member stay unread. The default is 30 seconds.
	SessionTimeout time.Duration
	// Start applies to the partitions in which the group has no committed offset. The default is the oldest record.
	Start Position
	// BatchSize limits the batches of [Client.ConsumeBatches]. The default is 100.
	BatchSize int
}

// Consume joins a consumer group, and passes the records of its partitions to handle, one at a time and in order. It
// commits the offsets of handled records every second, sends heartbeats meanwhile, and rejoins if it was evicted.
//
// Consume outlasts any outage. It returns nil once ctx has ended and the member has left the group. It also leaves at
// an error that no retry can fix, or at the handler's first error, and returns that. The next member then starts with
// the record that failed. The handler runs on the caller's goroutine, which also gets its panic.
func (c *Client) Consume(ctx context.Context, config ConsumerConfig, handle Handler) error {
	config.BatchSize = 1
	return c.ConsumeBatches(ctx, config, c.tracing.batchHandler(handle))
}

// ConsumeBatches is like [Client.Consume], but passes consecutive records of a partition in one call. It does not wait
// for a batch to fill. After an error, the next member starts with the batch's first record.
func (c *Client) ConsumeBatches(ctx context.Context, config ConsumerConfig, handle BatchHandler) (err error) {
	if config.BatchSize < 0 {
		return invalidArgument("BatchSize", "must not be negative")
	}
	config.BatchSize = cmp.Or(config.BatchSize, defaultBatchSize)
	config.SessionTimeout = cmp.Or(config.SessionTimeout, 30*time.Second)
	heartbeats, ctx := errgroup.WithContext(ctx)
	m := &member{config: config, groups: pb.NewGroupsClient(c), logger: c.logger.With("group", config.Group), running: ctx}
	m.join()
	defer m.leave()
	beating, stopBeating := context.WithCancel(context.WithoutCancel(ctx))
	heartbeats.Go(func() error { return m.sendHeartbeats(beating) })
	// The heartbeats end before the leave even if the handler panics, or they would join the group again.
	defer func() {
		stopBeating()
		err = cmp.Or(err, heartbeats.Wait())
	}()
	consumer := &consumer{client: c, member: m, handle: handle}
	for err == nil && ctx.Err() == nil {
		err = consumer.read(m.takeAssignment())
	}
	return err
}

// consumer passes the records of a member's assignments to its handler.
type consumer struct {
	client *Client
	member *member
	handle BatchHandler
	budget responseBudget
}

// read handles records until the assignment ends, and commits them.
func (c *consumer) read(a *assignment) (err error) {
	if len(a.partitions) == 0 || a.session.Err() != nil {
		<-a.ctx.Done()
		return nil
	}
	reading, stop := context.WithCancel(a.ctx)
	defer context.AfterFunc(a.session, stop)()
	commits, ctx := errgroup.WithContext(reading)
	offsets := &committer{member: c.member, assignment: a, changed: newSignal(), uncommitted: map[topicPartition]handledOffset{}}
	commits.Go(func() error { return offsets.run(ctx) })
	records := &poller{member: c.member, assignment: a, budget: &c.budget, positions: map[topicPartition]*pb.OffsetToCommit{}}
	defer func() {
		stop()
		records.stop()
		err = cmp.Or(err, commits.Wait(), c.commitLast(offsets))
	}()

	if err := offsets.commitStart(ctx, c.client); err != nil {
		return c.tolerate(ctx, "the start of the group could not be set", err)
	}
	for err == nil && ctx.Err() == nil {
		err = c.handleNext(ctx, records, offsets)
	}
	return err
}

// handleNext handles one chunk, or as much of it as fits into its partition's turn.
func (c *consumer) handleNext(ctx context.Context, records *poller, offsets *committer) error {
	began, a := time.Now(), records.assignment
	found := records.next(ctx)
	if found.next == nil {
		return c.tolerate(ctx, "no records could be fetched", found.err)
	}
	logger := c.member.logger
	if found.missed > 0 {
		logger.Warn("raftmq: records were removed unread", "topic", found.next.Topic, "partition", found.next.Partition, "count", found.missed)
	}
	defer func() { c.budget.observe(found.bytes, time.Since(began)) }()
	hasOthers := len(a.partitions) > 1 || len(a.partitions[0].Partitions) > 1
	turnBegan := time.Now()
	for rest := found.messages; len(rest) > 0; {
		if ctx.Err() != nil || a.session.Err() != nil || hasOthers && time.Since(turnBegan) > partitionTurn {
			records.rewind(found.next, rest[0].Offset)
			return nil
		}
		count := min(len(rest), c.member.config.BatchSize)
		first, last := rest[0].Offset, rest[count-1].Offset
		if err := c.member.callHandler(a.session, c.handle, rest[:count:count]); err != nil {
			logger.Warn("raftmq: the handler failed", "topic", found.next.Topic, "partition", found.next.Partition, "offset", first, "error", err)
			if a.session.Err() == nil {
				return err
			}
			records.rewind(found.next, first) // the handler gave up because the session was lost
			return nil
		}
		offsets.advance(found.next, last+1)
		rest = rest[count:]
	}
	offsets.advance(found.next, found.next.Offset)
	return nil
}

func (c *consumer) commitLast(offsets *committer) error {
	ctx, cancel := withGrace(c.member.running)
	defer cancel()
	err := offsets.commit(ctx)
	if err != nil && (isTransient(err) || ctx.Err() != nil) {
		c.member.logger.Warn("raftmq: records may be delivered again", "error", err)
		return nil
	}
	return err
}

// tolerate logs a transient error and pauses, and returns any other.
func (c *consumer) tolerate(ctx context.Context, consequence string, err error) error {
	if err == nil || hasEnded(ctx) {
		return nil
	}
	if !isTransient(err) {
		return err
	}
	c.member.logger.Warn("raftmq: "+consequence, "error", err)
	sleep(ctx, heartbeatWait)
	return nil
}
