package raftmq

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const (
	// heartbeatWait is how long the coordinator holds a heartbeat back while nothing changes.
	heartbeatWait = time.Second
	// commitInterval bounds the work that is repeated after a crash, or that an evicted member does unawares.
	commitInterval = time.Second
	// rebalanceTimeout is how long a handler may hold a partition that is due to another member.
	rebalanceTimeout = time.Hour
	leaveTimeout     = 5 * time.Second
)

// ConsumerConfig configures [Client.Consume]. Topics and Group are required.
type ConsumerConfig struct {
	Topics []string
	Group  string
	// SessionTimeout is how long the partitions of a crashed member stay unread. The default is 30 seconds.
	SessionTimeout time.Duration
}

// Consume joins a consumer group, and passes the records of its partitions to handle, one at a time and in order. It
// commits the offsets of handled records, sends heartbeats meanwhile, and rejoins if it was evicted. A new group starts
// at the oldest record.
//
// Consume outlasts any outage. It returns nil once ctx has ended and the member has left the group. It also leaves at
// an error that no retry can fix, or at the handler's first error, and returns that. The next member then starts with
// the record that failed.
func (c *Client) Consume(ctx context.Context, config ConsumerConfig, handle Handler) (err error) {
	config.SessionTimeout = cmp.Or(config.SessionTimeout, 30*time.Second)
	heartbeats, ctx := errgroup.WithContext(ctx)
	m := &member{config: config, groups: pb.NewGroupsClient(c), logger: c.logger.With("group", config.Group), running: ctx}
	m.join()
	defer m.leave()
	beating, stopBeating := context.WithCancel(context.WithoutCancel(ctx))
	heartbeats.Go(func() error {
		defer stopBeating()
		return m.sendHeartbeats(beating)
	})
	// The heartbeats end before the leave even if the handler panics, or they would join the group again.
	defer func() { stopBeating(); err = cmp.Or(err, heartbeats.Wait()) }()
	for err == nil && ctx.Err() == nil {
		err = m.poll(handle)
	}
	if m.polled.epoch == 0 {
		sleep(beating, time.Second) // or the leave could overtake the join
	}
	return err
}

// assignment is an immutable view of a membership.
type assignment struct {
	memberID   string
	epoch      uint64 // 0 until the member has joined
	partitions []*pb.TopicPartitions
	ctx        context.Context // ends when the assignment is replaced, or the consumer stops
	end        context.CancelFunc
	session    context.Context // ends when the member is evicted, or its heartbeats fail for good
	endSession context.CancelFunc
}

// member sends heartbeats on one goroutine, and polls on another. Heartbeats report a revoked partition as owned
// until the polling has moved on to the new assignment, so that its next owner starts after the last commit.
type member struct {
	config  ConsumerConfig
	groups  pb.GroupsClient
	logger  *slog.Logger
	running context.Context

	mu      sync.Mutex
	current *assignment // only the heartbeats replace it
	polled  assignment  // only the polling replaces it
}

func (m *member) join() {
	next := assignment{memberID: rand.Text()}
	next.session, next.endSession = context.WithCancel(context.WithoutCancel(m.running))
	m.assign(next)
}

func (m *member) assign(next assignment) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.current != nil {
		m.current.end()
	}
	next.ctx, next.end = context.WithCancel(m.running)
	m.current = &next
}

// sendHeartbeats runs until ctx ends, or returns an error that no retry can fix.
func (m *member) sendHeartbeats(ctx context.Context) error {
	for {
		m.mu.Lock()
		a := *m.current
		request := &pb.HeartbeatRequest{
			Group: m.config.Group, MemberId: a.memberID, MemberEpoch: a.epoch, Topics: m.config.Topics, ClientId: processName(),
			Owned: slices.Concat(a.partitions, m.polled.partitions), MaxWait: durationpb.New(heartbeatWait),
			SessionTimeout: durationpb.New(m.config.SessionTimeout), RebalanceTimeout: durationpb.New(rebalanceTimeout),
		}
		m.mu.Unlock()
		response, err := m.groups.Heartbeat(ctx, request, keepAlivePolicy(m.config.SessionTimeout))
		switch {
		case ctx.Err() != nil:
			return nil
		case isEviction(err):
			m.logger.Warn("raftmq: the member was evicted, and joins again", "error", err)
			a.endSession()
			m.join()
		case isRetriable(err):
			m.logger.Warn("raftmq: no heartbeat was answered", "error", err)
		case err != nil:
			a.endSession()
			return err
		case response.MemberEpoch != a.epoch || !proto.Equal(
			&pb.HeartbeatResponse{Assigned: response.Assigned}, &pb.HeartbeatResponse{Assigned: a.partitions}):
			a.epoch, a.partitions = response.MemberEpoch, response.Assigned
			m.assign(a)
		}
	}
}

func (m *member) leave() {
	ctx, cancel := context.WithTimeout(context.Background(), leaveTimeout)
	defer cancel()
	request := &pb.HeartbeatRequest{Group: m.config.Group, MemberId: m.current.memberID, MemberEpoch: m.current.epoch, Leave: true}
	if _, err := m.groups.Heartbeat(ctx, request, keepAlivePolicy(leaveTimeout)); isRetriable(err) {
		m.logger.Warn("raftmq: the member could not leave, so it stays until its session ends", "error", err)
	}
}

// poll fetches and handles one batch of records, if the member has any partitions.
func (m *member) poll(handle Handler) error {
	m.mu.Lock()
	a := m.current
	m.polled = *a
	m.mu.Unlock()
	if len(a.partitions) == 0 {
		<-a.ctx.Done()
		return nil
	}
	request := &pb.PollRequest{Group: m.config.Group, MemberId: a.memberID, MemberEpoch: a.epoch, MaxWait: durationpb.New(pollWait)}
	polled, err := m.groups.Poll(a.ctx, request)
	if hasEnded(a.ctx) {
		return nil
	}
	if err != nil {
		return m.tolerate(a, "no records could be fetched", err)
	}
	if polled.Missed > 0 {
		m.logger.Warn("raftmq: records were removed unread", "topic", polled.Next.GetTopic(), "count", polled.Missed)
	}
	for records := polled.Records; len(records) > 0 && a.ctx.Err() == nil; {
		count, handlerErr := handleSome(a, polled.Next, records, handle)
		records = records[count:]
		offset := proto.CloneOf(polled.Next)
		if len(records) > 0 {
			offset.Offset = records[0].Offset
		}
		commit := &pb.CommitOffsetsRequest{Group: m.config.Group, MemberId: a.memberID, MemberEpoch: a.epoch, Offsets: []*pb.OffsetToCommit{offset}}
		if _, err := m.groups.CommitOffsets(context.Background(), commit, Idempotent()); err != nil || handlerErr != nil {
			return cmp.Or(handlerErr, m.tolerate(a, "records may be delivered again", err))
		}
	}
	return nil
}

// handleSome handles records until a commit is due, and returns how many have succeeded.
func handleSome(a *assignment, at *pb.OffsetToCommit, records []*pb.StoredRecord, handle Handler) (int, error) {
	due := time.Now().Add(commitInterval)
	for i, stored := range records {
		if a.ctx.Err() != nil || i > 0 && time.Now().After(due) {
			return i, nil
		}
		message := &Message{Record: stored.Record, Topic: at.Topic, Partition: at.Partition, Offset: stored.Offset, AppendTime: time.UnixMilli(stored.AppendTimeMs)}
		if err := handle(a.session, message); err != nil && a.session.Err() != nil {
			return i, nil // the handler gave up because of the eviction
		} else if err != nil {
			return i, err
		}
	}
	return len(records), nil
}

// tolerate logs an error that time or the next heartbeat will fix, and returns any other.
func (m *member) tolerate(a *assignment, consequence string, err error) error {
	if !isRetriable(err) && !isEviction(err) && !errors.Is(err, ErrUnknownTopic) {
		return err
	}
	m.logger.Warn("raftmq: "+consequence, "error", err)
	sleep(a.ctx, heartbeatWait)
	return nil
}

func isEviction(err error) bool {
	return errors.Is(err, ErrUnknownMember) || errors.Is(err, ErrStaleMember)
}
