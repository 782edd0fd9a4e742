package raftmq_test

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"strings"
	"testing"
	"weak"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// oversized is a record that the topic of smallTopicProducer rejects.
var oversized = record(strings.Repeat("x", 4096))

func smallTopicProducer(t *testing.T, client *raftmq.Client) *raftmq.Producer {
	topic := createTopic(t, client, &pb.CreateTopicRequest{Partitions: 1, MaxBatchBytes: 2048})
	return newProducer(t, client, raftmq.ProducerConfig{Topic: topic})
}

func expectStanding(t *testing.T, err error, records string) {
	t.Helper()
	message := expectError(t, err, raftmq.ErrMessageTooLarge, raftmq.NotApplied).Message
	if !strings.HasPrefix(message, records+" for the topic") || !strings.Contains(message, "ClearFailures") {
		t.Errorf("got %q, want %s", message, records)
	}
}

func TestFailureStandsUntilItsOwnResultIsTaken(t *testing.T) {
	t.Parallel()
	ctx, producer := t.Context(), smallTopicProducer(t, connect(t, clusterConfig(t)))
	fast, slow := must(producer.Enqueue(ctx, oversized)), must(producer.Enqueue(ctx, oversized))
	expectStanding(t, producer.Flush(ctx), "2 records")
	for range 2 {
		_, err := fast.Wait(ctx)
		expectError(t, err, raftmq.ErrMessageTooLarge, raftmq.NotApplied)
	}
	must(producer.Send(ctx, record("stored")))
	expectStanding(t, producer.Flush(ctx), "1 record")
	expectStanding(t, producer.Close(ctx), "1 record")
	_, _ = slow.Wait(ctx)
	must(0, producer.Close(ctx))
}

func TestFlushDoesNotRepeatTheErrorOfASend(t *testing.T) {
	t.Parallel()
	producer := smallTopicProducer(t, connect(t, clusterConfig(t)))
	_, err := producer.Send(t.Context(), oversized)
	expectError(t, err, raftmq.ErrMessageTooLarge, raftmq.NotApplied)
	must(0, producer.Flush(t.Context()))
}

func TestAbandonedWaitDoesNotTakeTheFailure(t *testing.T) {
	t.Parallel()
	link, config := newProxy(t, clusterConfig(t))
	producer := smallTopicProducer(t, connect(t, config))
	link.discards.Store(true)
	ctx, cancel := context.WithCancel(t.Context())
	delivery := must(producer.Enqueue(ctx, oversized))
	cancel()
	_, err := delivery.Wait(ctx)
	expectError(t, err, raftmq.ErrCancelled, raftmq.Unknown)
	link.reset()
	if err := producer.Flush(t.Context()); !errors.Is(err, raftmq.ErrMessageTooLarge) {
		t.Errorf("got %v", err)
	}
}

func TestClearFailuresReturnsTheStandingErrors(t *testing.T) {
	t.Parallel()
	ctx, producer := t.Context(), smallTopicProducer(t, connect(t, clusterConfig(t)))
	cleared := must(producer.Enqueue(ctx, oversized))
	expectStanding(t, producer.Flush(ctx), "1 record")
	if errs := producer.ClearFailures(); len(errs) != 1 || !errors.Is(errs[0], raftmq.ErrMessageTooLarge) {
		t.Errorf("got %v", errs)
	}
	must(0, producer.Flush(ctx))
	must(producer.Enqueue(ctx, oversized))
	expectStanding(t, producer.Flush(ctx), "1 record")
	_, _ = cleared.Wait(ctx)
	expectStanding(t, producer.Flush(ctx), "1 record")
}

func TestClosingTheClientDeliversRecordsAndReportsFailures(t *testing.T) {
	t.Parallel()
	ctx, client, other := t.Context(), connect(t, clusterConfig(t)), connect(t, clusterConfig(t))
	topic := fill(t, client, "a")
	config := raftmq.ProducerConfig{Topic: topic}
	failed, busy, idle := smallTopicProducer(t, client), newProducer(t, client, config), newProducer(t, client, config)
	must(failed.Enqueue(ctx, oversized))
	expectStanding(t, failed.Flush(ctx), "1 record")
	must(busy.Enqueue(ctx, record("b")))
	expectStanding(t, client.Close(), "1 record")
	if got := stored(t, other, topic, 0); !slices.Equal(got, []string{"a", "b"}) {
		t.Errorf("got %q", got)
	}
	_, err := idle.Enqueue(ctx, record("late"))
	expectError(t, err, raftmq.ErrCancelled, raftmq.NotApplied)
}

func TestClientDoesNotKeepAnIdleProducerAlive(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	producer := must(client.NewProducer(t.Context(), raftmq.ProducerConfig{Topic: fill(t, client, "a")}))
	must(producer.Send(t.Context(), record("b")))
	for reference := weak.Make(producer); reference.Value() != nil; {
		runtime.GC()
	}
}
