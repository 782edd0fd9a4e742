package raftmq_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
	"testing"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

func counts(t *testing.T, client *raftmq.Client, topic string) *pb.QueueCounts {
	return must(pb.NewQueueClient(client).DescribeGroup(t.Context(), &pb.DescribeGroupRequest{Topic: topic, Group: "g"})).Partitions[0]
}

func TestWorkRetriesParksAndFinishesItsHandlerAtShutdown(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "flaky", "broken")
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	err := client.Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g"}, func(leased context.Context, message *raftmq.Message) error {
		switch {
		case string(message.Value) == "broken":
			return fmt.Errorf("%s: %w", strings.Repeat("é", 2000), raftmq.ErrDeadLetter)
		case message.Attempt == 1:
			return errors.New("not yet")
		}
		stop()
		return leased.Err()
	})
	if got := counts(t, client, topic); err != nil || got.Acked != 1 || got.Parked != 1 || got.Retried != 1 {
		t.Errorf("got %v and %v", err, got)
	}
}

func TestWorkEndsTheHandlersContextWhenTheLeaseIsLost(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a")
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var cause error
	config := raftmq.WorkerConfig{Topic: topic, Group: "g", Lease: time.Second}
	must(0, client.Work(ctx, config, func(leased context.Context, _ *raftmq.Message) error {
		must(pb.NewQueueClient(client).SeekGroup(ctx, &pb.SeekGroupRequest{Topic: topic, Group: "g", Position: &pb.SeekGroupRequest_Offset{}}))
		<-leased.Done()
		cause = context.Cause(leased)
		stop()
		return cause
	}))
	if !errors.Is(cause, raftmq.ErrLeaseExpired) {
		t.Errorf("got %v", cause)
	}
}

func TestWorkAndConsumeReturnAPermissionError(t *testing.T) {
	config := clusterConfig(t)
	topic := fill(t, connect(t, config), "a")
	config.TLSFile = testFile("chained.pem")
	client := connect(t, config)
	err := client.Work(t.Context(), raftmq.WorkerConfig{Topic: topic, Group: "g"}, nil)
	expectError(t, err, raftmq.ErrPermissionDenied, raftmq.NotApplied)
	err = client.Consume(t.Context(), raftmq.ConsumerConfig{Topics: []string{topic}, Group: "g"}, nil)
	expectError(t, err, raftmq.ErrPermissionDenied, raftmq.NotApplied)
}

func TestConsumeResumesAtTheRecordWhoseHandlerFailed(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a", "b", "c")
	var seen []string
	failure := errors.New("the database is down")
	for _, failing := range []string{"b", "c"} {
		err := client.Consume(t.Context(), raftmq.ConsumerConfig{Topics: []string{topic}, Group: topic}, func(_ context.Context, message *raftmq.Message) error {
			if seen = append(seen, string(message.Value)); string(message.Value) == failing {
				return failure
			}
			return nil
		})
		if err != failure {
			t.Fatalf("got %v", err)
		}
	}
	if !slices.Equal(seen, []string{"a", "b", "b", "c"}) {
		t.Errorf("got %q", seen)
	}
}

func TestConsumeBatchesRepeatsButNeverSkipsAfterAStopOrAPanic(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a", "b", "c", "d", "e")
	var firsts []string
	for _, panics := range []bool{false, true, false, false} {
		func() {
			defer func() { _ = recover() }()
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			config := raftmq.ConsumerConfig{Topics: []string{topic}, Group: topic, BatchSize: 2}
			_ = client.ConsumeBatches(ctx, config, func(_ context.Context, messages []*raftmq.Message) error {
				if firsts = append(firsts, string(messages[0].Value)); panics {
					panic("the database is down")
				}
				stop()
				return nil
			})
		}()
	}
	if !slices.Equal(firsts, []string{"a", "c", "c", "e"}) {
		t.Errorf("the batches began with %q", firsts)
	}
}

func TestHandlerThatEndsItsGoroutineHasFailed(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a", "b")
	err := client.Read(t.Context(), raftmq.ReaderConfig{Topic: topic, StopAtEnd: true}, func(context.Context, *raftmq.Message) error {
		runtime.Goexit()
		return nil
	})
	if err == nil {
		t.Fatal("Read succeeded, although it handled no record")
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	must(0, client.Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g"}, func(_ context.Context, message *raftmq.Message) error {
		if message.Attempt == 1 {
			runtime.Goexit()
		}
		stop()
		return nil
	}))
}

func TestConsumeEndsTheHandlersContextWhenTheClientIsClosed(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a")
	err := client.Consume(t.Context(), raftmq.ConsumerConfig{Topics: []string{topic}, Group: topic}, func(session context.Context, _ *raftmq.Message) error {
		client.Close()
		<-session.Done()
		return session.Err()
	})
	if !errors.Is(err, raftmq.ErrCancelled) {
		t.Errorf("got %v", err)
	}
}

func TestConsumeLeavesNoMemberBehindIfItStopsWhileJoining(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a")
	config := raftmq.ConsumerConfig{Topics: []string{topic}, Group: topic}
	failure := errors.New("the group exists now")
	if err := client.Consume(t.Context(), config, func(context.Context, *raftmq.Message) error { return failure }); err != failure {
		t.Fatalf("got %v", err)
	}
	for _, microseconds := range []time.Duration{300, 600, 1000, 1500, 2000} {
		ctx, stop := context.WithTimeout(t.Context(), microseconds*time.Microsecond)
		must(0, client.Consume(ctx, config, func(context.Context, *raftmq.Message) error { return nil }))
		stop()
	}
	group := must(pb.NewGroupsClient(client).DescribeConsumerGroup(t.Context(), &pb.DescribeConsumerGroupRequest{Group: topic}))
	if len(group.Members) > 0 {
		t.Errorf("got %v", group.Members)
	}
}

func TestConsumeStopsItsHeartbeatsAndLeavesIfTheHandlerPanics(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a")
	defer func() {
		if got := recover(); got != "a bug" {
			t.Errorf("got %v", got)
		}
		var stacks strings.Builder
		must(0, pprof.Lookup("goroutine").WriteTo(&stacks, 1))
		if strings.Contains(stacks.String(), "sendHeartbeats") {
			t.Error("the heartbeats go on")
		}
		group := must(pb.NewGroupsClient(client).DescribeConsumerGroup(t.Context(), &pb.DescribeConsumerGroupRequest{Group: topic}))
		if len(group.Members) > 0 {
			t.Errorf("got %v", group.Members)
		}
	}()
	config := raftmq.ConsumerConfig{Topics: []string{topic}, Group: topic}
	must(0, client.Consume(t.Context(), config, func(context.Context, *raftmq.Message) error { panic("a bug") }))
}
