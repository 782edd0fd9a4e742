package raftmq_test

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

func setGroup(t *testing.T, client *raftmq.Client, topic string, settings *pb.QueueGroupSettings) {
	must(pb.NewQueueClient(client).SetGroup(t.Context(), &pb.SetGroupRequest{Topic: topic, Group: "g", Settings: settings}))
}

// logBuffer collects a client's log.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(line)
}

func (b *logBuffer) expect(t *testing.T, parts ...string) {
	t.Helper()
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, part := range parts {
		if !strings.Contains(b.text.String(), part) {
			t.Errorf("the log lacks %q: %s", part, b.text.String())
		}
	}
}

func connectLogging(t *testing.T, config raftmq.Config) (*raftmq.Client, *logBuffer) {
	log := &logBuffer{}
	config.Logger = slog.New(slog.NewTextHandler(log, nil))
	return connect(t, config), log
}

func TestWorkRetriesAPanicAndLogsItsMessageAndStack(t *testing.T) {
	t.Parallel()
	client, log := connectLogging(t, clusterConfig(t))
	topic := fill(t, client, "a", "bug")
	ctx, stop := context.WithCancel(t.Context())
	must(0, client.Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g"}, func(_ context.Context, message *raftmq.Message) error {
		if message.Attempt == 2 {
			stop()
		} else if string(message.Value) == "bug" {
			panic("a bug")
		}
		return nil
	}))
	if got := counts(t, client, topic); got.Acked != 2 || got.Retried != 1 {
		t.Errorf("got %v", got)
	}
	log.expect(t, "partition=0 offset=1 attempt=1", "a bug", "worker_test.go")
}

func TestWorkBatchesRetriesEachMessageAloneAfterTheHandlersDelay(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a", "b", "c")
	setGroup(t, client, topic, &pb.QueueGroupSettings{Backoff: &pb.Backoff{First: durationpb.New(10 * time.Minute)}})
	ctx, stop := context.WithCancel(t.Context())
	var sizes []int
	must(0, client.WorkBatches(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g"}, func(_ context.Context, batch []*raftmq.Message) error {
		if sizes = append(sizes, len(batch)); len(sizes) == 1 {
			return raftmq.RetryAfter(errors.New("not yet"), time.Millisecond)
		} else if len(sizes) == 4 {
			stop()
		}
		return nil
	}))
	if !slices.Equal(sizes, []int{3, 1, 1, 1}) {
		t.Errorf("got %v", sizes)
	}
}

func TestWorkHoldsOneSuspectAtATime(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	topic := createTopic(t, client, &pb.CreateTopicRequest{Partitions: 2})
	setGroup(t, client, topic, &pb.QueueGroupSettings{AttemptsMax: new(uint32(2))})
	for partition := range uint32(2) {
		must(pb.NewBrokerClient(client).Produce(t.Context(), &pb.ProduceRequest{Topic: topic, Partition: &partition, Records: []*pb.Record{record("a")}}))
		crashing := &pb.ReceiveRequest{Topic: topic, Group: "g", Partition: &partition, Lease: durationpb.New(100 * time.Millisecond), MaxWait: durationpb.New(time.Minute)}
		must(pb.NewQueueClient(client).Receive(t.Context(), crashing))
	}
	ctx, stop := context.WithCancel(t.Context())
	started := make(chan struct{}, 2)
	must(0, client.Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g", Concurrency: 2}, func(context.Context, *raftmq.Message) error {
		started <- struct{}{}
		// This long poll finds the other suspect only if the worker has left it.
		other := &pb.ReceiveRequest{Topic: topic, Group: "g", MaxWait: durationpb.New(5 * time.Second)}
		if got := must(pb.NewQueueClient(client).Receive(t.Context(), other)); !got.IsSuspect || len(started) != 1 {
			t.Errorf("got %v with %d handlers", got, len(started))
		}
		stop()
		return nil
	}))
}

func TestWorkEndsTheHandlersContextAndStopsWhileItIsCutOff(t *testing.T) {
	t.Parallel()
	topic := fill(t, connect(t, clusterConfig(t)), "a")
	link, config := newProxy(t, clusterConfig(t))
	client, log := connectLogging(t, config)
	ctx, stop := context.WithCancel(t.Context())
	must(0, client.Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g", Lease: time.Second}, func(leased context.Context, _ *raftmq.Message) error {
		link.discards.Store(true)
		<-leased.Done()
		expectError(t, context.Cause(leased), raftmq.ErrLeaseExpired, raftmq.Unknown)
		stop()
		return leased.Err()
	}))
	log.expect(t, "a lease was lost")
}

func TestWorkReceivesAResponseThatOutlastsTheTimeoutOnASlowLink(t *testing.T) {
	t.Parallel()
	topic := fill(t, connect(t, clusterConfig(t)), strings.Repeat("x", 900_000))
	link, config := newProxy(t, clusterConfig(t))
	link.bytesPerSecond.Store(100_000)
	ctx, stop := context.WithCancel(t.Context())
	must(0, connect(t, config).Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g"}, func(_ context.Context, message *raftmq.Message) error {
		if stop(); message.Attempt != 1 {
			t.Errorf("got the attempt %d", message.Attempt)
		}
		return nil
	}))
}

func TestWorkKeepsItsLeaseWhenTheGroupShortensIt(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a")
	setGroup(t, client, topic, &pb.QueueGroupSettings{Lease: durationpb.New(9 * time.Second)})
	ctx, stop := context.WithCancel(t.Context())
	must(0, client.Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g"}, func(leased context.Context, _ *raftmq.Message) error {
		defer stop()
		setGroup(t, client, topic, &pb.QueueGroupSettings{Lease: durationpb.New(2 * time.Second)})
		rival := &pb.ReceiveRequest{Topic: topic, Group: "g", MaxWait: durationpb.New(8 * time.Second)}
		if response := must(pb.NewQueueClient(client).Receive(ctx, rival)); len(response.Messages) > 0 || leased.Err() != nil {
			t.Errorf("the lease was lost: %v", context.Cause(leased))
		}
		return nil
	}))
}

func TestWorkDoesNotRecreateItsDeletedGroup(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a")
	err := client.Work(t.Context(), raftmq.WorkerConfig{Topic: topic, Group: "g"}, func(context.Context, *raftmq.Message) error {
		must(pb.NewQueueClient(client).DeleteGroup(t.Context(), &pb.DeleteGroupRequest{Topic: topic, Group: "g"}))
		return nil
	})
	expectError(t, err, raftmq.ErrUnknownQueueGroup, raftmq.NotApplied)
}

type traceKey struct{}

func TestAckAndPublishPassesTheTraceContextOn(t *testing.T) {
	t.Parallel()
	config := clusterConfig(t)
	config.Tracing = raftmq.Tracing{
		Inject: func(ctx context.Context, headers raftmq.HeaderCarrier) {
			headers.Set("traceparent", ctx.Value(traceKey{}).(string))
		},
		Extract: func(ctx context.Context, headers raftmq.HeaderCarrier) context.Context {
			return context.WithValue(ctx, traceKey{}, headers.Get("traceparent"))
		},
	}
	client := connect(t, config)
	topic := createTopic(t, client, &pb.CreateTopicRequest{Partitions: 1})
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: topic})
	must(producer.Send(context.WithValue(t.Context(), traceKey{}, "the trace"), record("ordered")))
	ctx, stop := context.WithCancel(t.Context())
	must(0, client.Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g"}, func(ctx context.Context, message *raftmq.Message) error {
		if string(message.Value) == "ordered" {
			return message.AckAndPublish(ctx, record("paid"))
		}
		if stop(); ctx.Value(traceKey{}) != "the trace" {
			t.Errorf("got %v", ctx.Value(traceKey{}))
		}
		return nil
	}))
	if got := counts(t, client, topic); got.Acked != 2 {
		t.Errorf("got %v", got)
	}
}
