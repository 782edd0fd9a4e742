package raftmq_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// awaitCommit waits until a group has committed an offset in its only partition.
func awaitCommit(t *testing.T, client *raftmq.Client, group string, offset uint64) {
	for {
		response, err := pb.NewGroupsClient(client).FetchOffsets(t.Context(), &pb.FetchOffsetsRequest{Group: group})
		if errors.Is(err, raftmq.ErrUnknownGroup) {
			continue
		}
		offsets := must(response, err).Offsets
		if len(offsets) == 1 && offsets[0].Offset == offset {
			return
		}
	}
}

func TestConsumeStartsANewGroupAtTheEndAndCommitsPastAbortedRecords(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a", "b")
	ctx, stop := context.WithCancel(t.Context())
	go func() {
		defer stop()
		awaitCommit(t, client, topic, 2)
		transactions := pb.NewTransactionsClient(client)
		begun := must(transactions.BeginTransaction(ctx, &pb.BeginTransactionRequest{Id: topic}))
		transaction := &pb.Transaction{Id: topic, ProducerId: begun.ProducerId, ProducerEpoch: begun.ProducerEpoch}
		must(pb.NewBrokerClient(client).Produce(ctx, &pb.ProduceRequest{Topic: topic, Records: []*pb.Record{record("c")}, Transaction: transaction}))
		must(transactions.EndTransaction(ctx, &pb.EndTransactionRequest{Transaction: transaction}))
		awaitCommit(t, client, topic, 4)
	}()
	config := raftmq.ConsumerConfig{Topics: []string{topic}, Group: topic, Start: raftmq.AtEnd()}
	must(0, client.Consume(ctx, config, func(_ context.Context, message *raftmq.Message) error {
		return fmt.Errorf("got %s", message.Value)
	}))
}

func TestConsumeBatchesReadsALargeBacklogInOrder(t *testing.T) {
	t.Parallel()
	const count = 30_000
	client := connect(t, clusterConfig(t))
	topic := createTopic(t, client, &pb.CreateTopicRequest{Partitions: 1})
	for part, compression := range []raftmq.Compression{raftmq.NoCompression, raftmq.Zstd, raftmq.NoCompression} {
		producer := newProducer(t, client, raftmq.ProducerConfig{Topic: topic, Compression: compression})
		for n := range count / 3 {
			must(producer.Enqueue(t.Context(), record(fmt.Sprintf("%200d", part*count/3+n))))
		}
		must(0, producer.Flush(t.Context()))
	}
	fetch := &pb.FetchRequest{Topic: topic, Partition: new(uint32(0)), Offset: new(uint64(count / 2)), MaxBytes: 1}
	if codec := must(pb.NewBrokerClient(client).Fetch(t.Context(), fetch)).Batches[0].Header.Codec; codec != pb.Codec_CODEC_ZSTD {
		t.Errorf("got %v", codec)
	}
	ctx, stop := context.WithCancel(t.Context())
	next := uint64(0)
	must(0, client.ConsumeBatches(ctx, raftmq.ConsumerConfig{Topics: []string{topic}, Group: topic}, func(_ context.Context, batch []*raftmq.Message) error {
		for _, message := range batch {
			if message.Offset != next || string(message.Value) != fmt.Sprintf("%200d", next) || len(batch) > 100 {
				return fmt.Errorf("got %v in a batch of %d, want the offset %d", message, len(batch), next)
			}
			next++
		}
		if next == count {
			stop()
		}
		return nil
	}))
	awaitCommit(t, client, topic, count)
}

func TestConsumeTurnsToAnotherTopicDuringABacklog(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	busy, quiet := fill(t, client, slices.Repeat([]string{"a"}, 1000)...), createTopic(t, client, &pb.CreateTopicRequest{Partitions: 1})
	ctx, stop := context.WithCancel(t.Context())
	handled := uint64(0)
	must(0, client.Consume(ctx, raftmq.ConsumerConfig{Topics: []string{busy, quiet}, Group: busy}, func(_ context.Context, message *raftmq.Message) error {
		if message.Topic == quiet {
			stop()
			return nil
		}
		if handled == 0 {
			must(pb.NewBrokerClient(client).Produce(ctx, &pb.ProduceRequest{Topic: quiet, Records: []*pb.Record{record("b")}}))
		}
		if message.Offset != handled || handled == 999 {
			return fmt.Errorf("got the offset %d after %d records", message.Offset, handled)
		}
		handled++
		<-time.After(50 * time.Millisecond) // the handler's work
		return nil
	}))
}

func TestConsumeEndsTheHandlersContextWhileItIsCutOffAndThenResumes(t *testing.T) {
	t.Parallel()
	topic := fill(t, connect(t, clusterConfig(t)), "a")
	link, config := newProxy(t, clusterConfig(t))
	ctx, stop := context.WithCancel(t.Context())
	calls := 0
	consumer := raftmq.ConsumerConfig{Topics: []string{topic}, Group: topic, SessionTimeout: 3 * time.Second}
	must(0, connect(t, config).Consume(ctx, consumer, func(session context.Context, _ *raftmq.Message) error {
		if calls++; calls == 2 {
			stop()
			return nil
		}
		link.discards.Store(true)
		<-session.Done()
		link.reset()
		return session.Err()
	}))
}

func TestReadReplaysFromAnOffsetOrATime(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a", "b", "c")
	for want, start := range map[string]raftmq.Position{
		"bc":  raftmq.AtOffset(1),
		"abc": raftmq.AtTime(time.Now().Add(-time.Hour)),
		"":    raftmq.AtTime(time.Now().Add(time.Hour)),
	} {
		got := ""
		must(0, client.Read(t.Context(), raftmq.ReaderConfig{Topic: topic, Start: start, StopAtEnd: true}, func(_ context.Context, message *raftmq.Message) error {
			got += string(message.Value)
			return nil
		}))
		if got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
