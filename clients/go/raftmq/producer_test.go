package raftmq_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

func TestProducerMapsKeysAsTheBrokerDoes(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := createTopic(t, client, &pb.CreateTopicRequest{Partitions: 5})
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: topic})
	records := []*pb.Record{{Key: []byte{}}}
	for n := range 200 {
		records = append(records, &pb.Record{Key: fmt.Appendf(nil, "\xff%d", n*n)})
	}
	var deliveries []*raftmq.Delivery
	for _, one := range records {
		deliveries = append(deliveries, must(producer.Enqueue(t.Context(), one)))
	}
	results := must(pb.NewBrokerClient(client).Produce(t.Context(), &pb.ProduceRequest{Topic: topic, Records: records})).Results
	if len(results) != 5 {
		t.Fatalf("the keys reached %d partitions", len(results))
	}
	for _, result := range results {
		for _, position := range result.RecordPositions {
			if got := must(deliveries[position].Wait(t.Context())).Partition; got != result.Partition {
				t.Errorf("key %q went to partition %d, not %d", records[position].Key, got, result.Partition)
			}
		}
	}
}

func TestProducerFailsOnlyTheRecordsThatTheTopicRejects(t *testing.T) {
	client := connect(t, clusterConfig(t))
	topic := createTopic(t, client, &pb.CreateTopicRequest{Partitions: 1, MaxBatchBytes: 2048})
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: topic})
	inSeconds := &raftmq.Record{DeliverAtMs: time.Now().Unix()}
	var deliveries []*raftmq.Delivery
	for _, one := range []*raftmq.Record{record("a"), record("b"), inSeconds, record("c"), record(strings.Repeat("x", 4096)), record("d")} {
		deliveries = append(deliveries, must(producer.Enqueue(t.Context(), one)))
	}
	expectError(t, producer.Flush(t.Context()), raftmq.ErrInvalidArgument, raftmq.NotApplied)
	_, err := deliveries[4].Wait(t.Context())
	expectError(t, err, raftmq.ErrMessageTooLarge, raftmq.NotApplied)
	got, offset := stored(t, client, topic, 0), must(deliveries[3].Wait(t.Context())).Offset
	if !slices.Equal(got, []string{"a", "b", "c", "d"}) || offset != 2 {
		t.Errorf("got %q, with c at offset %d", got, offset)
	}
}

func TestProducerStoresARecordOnceAfterALostResponse(t *testing.T) {
	direct := connect(t, clusterConfig(t))
	topic := fill(t, direct, "a")
	link, config := newProxy(t, clusterConfig(t))
	producer := newProducer(t, connect(t, config), raftmq.ProducerConfig{Topic: topic})
	link.discards.Store(true)
	go func() { awaitOffset(t.Context(), direct, topic, 1); link.reset() }()
	receipt := must(producer.Send(t.Context(), record("b")))
	if got := stored(t, direct, topic, 0); !slices.Equal(got, []string{"a", "b"}) || receipt.Offset != 1 {
		t.Errorf("got %q and %v", got, receipt)
	}
}

func TestProducerStoresTheNextRecordAfterAnUnknownOutcome(t *testing.T) {
	direct := connect(t, clusterConfig(t))
	topic := fill(t, direct, "a")
	link, config := newProxy(t, clusterConfig(t))
	producer := newProducer(t, connect(t, config), raftmq.ProducerConfig{Topic: topic, DeliveryTimeout: 5 * time.Second})
	link.discards.Store(true)
	_, err := producer.Send(t.Context(), record("b"))
	expectError(t, err, raftmq.ErrDeadlineExceeded, raftmq.Unknown)
	awaitOffset(t.Context(), direct, topic, 1)
	link.reset()
	must(producer.Send(t.Context(), record("c"))) // under the sequence number of b, it would pass for a duplicate
	if got := stored(t, direct, topic, 0); !slices.Equal(got, []string{"a", "b", "c"}) {
		t.Errorf("got %q", got)
	}
}

func TestProducerWithAFullBufferWaitsUntilTheContextEnds(t *testing.T) {
	link, config := newProxy(t, clusterConfig(t))
	client := connect(t, config)
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: fill(t, client, "a"), BufferBytes: 1500})
	link.discards.Store(true)
	first := must(producer.Enqueue(t.Context(), record(strings.Repeat("x", 1000))))
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, err := producer.Enqueue(ctx, record(strings.Repeat("x", 1000)))
	expectError(t, err, raftmq.ErrDeadlineExceeded, raftmq.NotApplied)
	expectError(t, producer.Close(ctx), raftmq.ErrDeadlineExceeded, raftmq.Unknown)
	if _, err = first.Wait(t.Context()); err == nil {
		t.Error("the record that Close gave up has a receipt")
	}
	_, err = producer.Enqueue(t.Context(), record("late"))
	expectError(t, err, raftmq.ErrCancelled, raftmq.NotApplied)
}

func TestProducerContinuesInARecreatedTopic(t *testing.T) {
	config := clusterConfig(t)
	config.Addresses = config.Addresses[:1] // the node that created the topic knows it at once
	client := connect(t, config)
	topic, admin := fill(t, client, "a"), pb.NewAdminClient(client)
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: topic})
	must(producer.Send(t.Context(), record("b")))
	must(admin.DeleteTopic(t.Context(), &pb.DeleteTopicRequest{Name: topic}))
	must(admin.CreateTopic(t.Context(), &pb.CreateTopicRequest{Name: topic, Partitions: 2}))
	partitions := map[uint32]bool{}
	for range 4 {
		partitions[must(producer.Send(t.Context(), record("c"))).Partition] = true
	}
	if got := append(stored(t, client, topic, 0), stored(t, client, topic, 1)...); len(got) != 4 || len(partitions) != 2 {
		t.Errorf("got %q in the partitions %v", got, partitions)
	}
}
