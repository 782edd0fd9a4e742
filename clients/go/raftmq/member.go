package raftmq

import (
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const (
	// heartbeatWait is how long the coordinator holds a heartbeat back while nothing changes.
	heartbeatWait = time.Second
	// rebalanceTimeout is how long a handler may hold a partition that is due to another member.
	rebalanceTimeout = time.Hour
)

// assignment is an immutable view of a membership.
type assignment struct {
	memberID   string
	epoch      uint64 // 0 until the member has joined
	partitions []*pb.TopicPartitions
	ctx        context.Context // ends when the assignment is replaced, or the consumer stops
	end        context.CancelFunc
	session    context.Context // ends when the member is evicted, or must have been
	endSession context.CancelCauseFunc
}

// member keeps a consumer in its group. Heartbeats report a revoked partition as owned until the polling has moved on
// to the new assignment, so that its next owner starts after the last commit.
type member struct {
	config  ConsumerConfig
	groups  pb.GroupsClient
	logger  *slog.Logger
	running context.Context

	mu      sync.Mutex
	current *assignment // only the heartbeats replace it
	polled  []*pb.TopicPartitions
	began   time.Time // of the handler's call, or zero between calls
}

// callHandler lets the heartbeats report how long the handler has been running, so that a hung member is evicted.
func (m *member) callHandler(ctx context.Context, handle BatchHandler, messages []*Message) error {
	m.setBegan(time.Now())
	defer m.setBegan(time.Time{})
	return handle(ctx, messages)
}

func (m *member) setBegan(began time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.began = began
}

// takeAssignment returns the current assignment, and confirms that the partitions of earlier ones are no longer read.
func (m *member) takeAssignment() *assignment {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.polled = m.current.partitions
	return m.current
}

func (m *member) join() { m.assign(assignment{memberID: rand.Text()}) }

func (m *member) assign(next assignment) {
	if next.session == nil || next.session.Err() != nil {
		next.session, next.endSession = context.WithCancelCause(context.WithoutCancel(m.running))
	}
	next.ctx, next.end = context.WithCancel(m.running)
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.current != nil {
		m.current.end()
	}
	m.current = &next
}

// sendHeartbeats runs until ctx ends, or returns an error that no retry can fix.
func (m *member) sendHeartbeats(ctx context.Context) error {
	// A join is not cancelled at once, because it could then arrive after the leave.
	joining, cancel := withGrace(ctx)
	defer cancel()
	expiry := time.AfterFunc(m.config.SessionTimeout, m.expireSession)
	defer expiry.Stop()
	for ctx.Err() == nil {
		a, request := m.nextHeartbeat()
		calling := ctx
		if a.epoch == 0 {
			calling = joining
		}
		response, err := m.groups.Heartbeat(calling, request, keepAlivePolicy(m.config.SessionTimeout))
		switch {
		case err == nil:
			expiry.Reset(m.config.SessionTimeout)
			isSame := slices.EqualFunc(response.Assigned, a.partitions, func(a, b *pb.TopicPartitions) bool { return proto.Equal(a, b) })
			if response.MemberEpoch != a.epoch || !isSame || a.session.Err() != nil {
				a.epoch, a.partitions = response.MemberEpoch, response.Assigned
				m.assign(a)
			}
		case ctx.Err() != nil:
		case isEviction(err):
			m.logger.Warn("raftmq: the member was evicted, and joins again", "error", err)
			a.endSession(err)
			m.join()
		case isRetriable(err):
			m.logger.Warn("raftmq: no heartbeat was answered", "error", err)
		default:
			a.endSession(err)
			return err
		}
	}
	return nil
}

func (m *member) nextHeartbeat() (assignment, *pb.HeartbeatRequest) {
	m.mu.Lock()
	defer m.mu.Unlock()
	var processingTime time.Duration
	if !m.began.IsZero() {
		processingTime = time.Since(m.began)
	}
	return *m.current, &pb.HeartbeatRequest{
		Group:            m.config.Group,
		MemberId:         m.current.memberID,
		MemberEpoch:      m.current.epoch,
		Topics:           m.config.Topics,
		ClientId:         processName(),
		Owned:            slices.Concat(m.current.partitions, m.polled),
		MaxWait:          durationpb.New(heartbeatWait),
		SessionTimeout:   durationpb.New(m.config.SessionTimeout),
		RebalanceTimeout: durationpb.New(rebalanceTimeout),
		ProcessingTime:   durationpb.New(processingTime),
	}
}

// expireSession stops the handler of a member that is cut off, because others may have its partitions by now.
func (m *member) expireSession() {
	message := "no heartbeat was answered for a whole session, so another member may have the partitions"
	m.logger.Warn("raftmq: " + message)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.current.endSession(&Error{Reason: ErrUnknownMember, Code: codes.NotFound, Outcome: Unknown, Message: message})
}

func (m *member) leave() {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	request := &pb.HeartbeatRequest{Group: m.config.Group, MemberId: m.current.memberID, MemberEpoch: m.current.epoch, Leave: true}
	if _, err := m.groups.Heartbeat(ctx, request, keepAlivePolicy(stopTimeout)); isRetriable(err) {
		m.logger.Warn("raftmq: the member could not leave, so it stays until its session ends", "error", err)
	}
}

// isTransient reports whether time or the next heartbeat will fix the error of a member's call.
func isTransient(err error) bool {
	return isRetriable(err) || isEviction(err) || errors.Is(err, ErrUnknownTopic)
}

func isEviction(err error) bool {
	return errors.Is(err, ErrUnknownMember) || errors.Is(err, ErrStaleMember)
}
