package raftmq

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// linger lets handlers that end together share one call.
const linger = time.Millisecond

type settlementKind int

const (
	ack settlementKind = iota
	retry
	park
	release
	releaseUndelivered
)

// settlement says what becomes of a message.
type settlement struct {
	kind        settlementKind
	description string // of the handler's error
	delay       time.Duration
	hasDelay    bool
}

// settlementKey identifies messages that can share a call. With one partition, it succeeds or is retried as a whole.
type settlementKey struct {
	settlement
	partition uint32
}

// settler settles messages in the background. The next call for a key grows while one is in flight.
type settler struct {
	ctx        context.Context
	queue      pb.QueueClient
	config     WorkerConfig
	onSettled  func(*Message, error)
	goroutines sync.WaitGroup

	mu      sync.Mutex
	pending map[settlementKey][]*Message // a key is present while its goroutine runs
}

func (s *settler) settle(message *Message, how settlement) {
	key := settlementKey{how, message.leased.lease.partition}
	s.mu.Lock()
	defer s.mu.Unlock()
	waiting, isRunning := s.pending[key]
	s.pending[key] = append(waiting, message)
	if !isRunning {
		s.goroutines.Go(func() { s.drain(key) })
	}
}

func (s *settler) drain(key settlementKey) {
	time.Sleep(linger)
	for messages := s.take(key); len(messages) > 0; messages = s.take(key) {
		tokens := make([][]byte, len(messages))
		for i, message := range messages {
			tokens[i] = message.leased.token
		}
		response, err := s.call(key.settlement, tokens, messages[len(messages)-1].leased.leader)
		for i, err := range tokenErrors(len(tokens), response, err) {
			s.onSettled(messages[i], err)
		}
	}
}

func (s *settler) take(key settlementKey) []*Message {
	s.mu.Lock()
	defer s.mu.Unlock()
	messages := s.pending[key]
	if len(messages) == 0 {
		delete(s.pending, key)
		return nil
	}
	count := min(len(messages), maxTokens)
	s.pending[key] = messages[count:]
	return messages[:count]
}

type tokenResponse interface{ GetFailures() []*pb.VerdictFailure }

func (s *settler) call(how settlement, tokens [][]byte, leader uint32) (tokenResponse, error) {
	topic, group := s.config.Topic, s.config.Group
	policy := retryPolicy{idempotent: true, leader: leader}
	switch how.kind {
	case ack:
		return s.queue.Ack(s.ctx, &pb.AckRequest{Topic: topic, Group: group, Tokens: tokens}, policy)
	case retry:
		request := &pb.RetryRequest{Topic: topic, Group: group, Tokens: tokens, Error: how.description}
		if how.hasDelay {
			request.Delay = durationpb.New(how.delay)
		}
		return s.queue.Retry(s.ctx, request, policy)
	case park:
		request := &pb.ParkRequest{Topic: topic, Group: group, Tokens: tokens, Error: how.description}
		return s.queue.Park(s.ctx, request, policy)
	default:
		request := &pb.ReleaseRequest{Topic: topic, Group: group, Tokens: tokens, Undelivered: how.kind == releaseUndelivered}
		return s.queue.Release(s.ctx, request, policy)
	}
}

// tokenErrors returns the error of each of a call's tokens.
func tokenErrors(count int, response tokenResponse, err error) []error {
	errs := make([]error, count)
	for i := range errs {
		errs[i] = err
	}
	for _, failure := range response.GetFailures() {
		errs[failure.Position] = ErrorFromProto(failure.Error)
	}
	return errs
}
