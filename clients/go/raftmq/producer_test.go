package raftmq_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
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

func TestDeliveryReturnsAKnownResultAfterItsContextHasEnded(t *testing.T) {
	client := connect(t, clusterConfig(t))
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: fill(t, client, "a")})
	delivery := must(producer.Enqueue(t.Context(), record("b")))
	must(delivery.Wait(t.Context()))
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for range 100 { // a select chooses at random
		if receipt, err := delivery.Wait(ended); err != nil || receipt.Offset != 1 {
			t.Fatalf("got %v and %v", receipt, err)
		}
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
	t.Parallel()
	link, config := newProxy(t, clusterConfig(t))
	client := connect(t, config)
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: fill(t, client, "a"), BufferBytes: 1500})
	link.discards.Store(true)
	first := must(producer.Enqueue(t.Context(), record(strings.Repeat("x", 1000))))
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, err := producer.Enqueue(ctx, record(strings.Repeat("x", 1000)))
	expectError(t, err, raftmq.ErrDeadlineExceeded, raftmq.NotApplied)
	ctx, cancel = context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	expectError(t, producer.Close(ctx), raftmq.ErrDeadlineExceeded, raftmq.Unknown)
	if _, err = first.Wait(t.Context()); err == nil {
		t.Error("the record that Close gave up has a receipt")
	}
	_, err = producer.Enqueue(t.Context(), record("late"))
	expectError(t, err, raftmq.ErrCancelled, raftmq.NotApplied)
}

func TestProducerContinuesInARecreatedTopic(t *testing.T) {
	config := clusterConfig(t)
	config.Addresses, config.DisableDiscovery = config.Addresses[:1], true // the node that created the topic knows it at once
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

func TestEveryFlushThatWaitedForAFailedRecordFails(t *testing.T) {
	t.Parallel()
	client, log := connectLogging(t, clusterConfig(t))
	topic := fill(t, client, "full")
	setGroup(t, client, topic, &pb.QueueGroupSettings{Depth: &pb.DepthLimit{MaxRecords: new(uint64(1))}})
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: topic, DeliveryTimeout: 2 * time.Second})
	for err := error(nil); err == nil; { // until the leader knows the limit
		_, err = producer.Send(t.Context(), record("probe"))
	}
	var flushes sync.WaitGroup
	for range 8 {
		flushes.Go(func() {
			must(producer.Enqueue(t.Context(), record("bill")))
			if producer.Flush(t.Context()) == nil {
				t.Error("a flush succeeded")
			}
		})
	}
	flushes.Wait()
	if producer.Flush(t.Context()) == nil {
		t.Error("a late flush succeeded")
	}
	log.expect(t, "records have failed")
	must(pb.NewQueueClient(client).DeleteGroup(t.Context(), &pb.DeleteGroupRequest{Topic: topic, Group: "g"}))
	for {
		producer.ClearFailures()
		delivery := must(producer.Enqueue(t.Context(), record("bill")))
		flushErr := producer.Flush(t.Context())
		if _, err := delivery.Wait(t.Context()); err == nil {
			must(0, flushErr)
			return
		}
	}
}

func TestProducerSplitsABatchThatExceedsTheFreeDepthOfAQueue(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "long")
	setGroup(t, client, topic, &pb.QueueGroupSettings{Depth: &pb.DepthLimit{MaxRecords: new(uint64(20))}})
	ctx, stop := context.WithCancel(t.Context())
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: topic, DeliveryTimeout: 30 * time.Second})
	must(0, client.Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "g", Concurrency: 20}, func(_ context.Context, message *raftmq.Message) error {
		if string(message.Value) == "long" {
			defer stop()
			for range 200 {
				must(producer.Enqueue(ctx, record("short")))
			}
			if err := producer.Flush(ctx); err != nil {
				t.Error(err)
			}
		}
		return nil
	}))
}

func TestIdleProducerSendsAKeyToItsNewPartition(t *testing.T) {
	t.Parallel()
	config := clusterConfig(t)
	config.Addresses, config.DisableDiscovery = config.Addresses[:1], true
	client := connect(t, config)
	topic := fill(t, client, "a")
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: topic})
	must(pb.NewAdminClient(client).AlterTopic(t.Context(), &pb.AlterTopicRequest{Name: topic, Partitions: new(uint32(2))}))
	<-time.After(time.Second) // the time for which the partition count is trusted
	if got := must(producer.Send(t.Context(), &raftmq.Record{Key: []byte("a")})).Partition; got != 1 {
		t.Errorf("got the partition %d", got)
	}
}

func TestRecordIsRetriedForItsOwnDeliveryTimeout(t *testing.T) {
	t.Parallel()
	link, config := newProxy(t, clusterConfig(t))
	client := connect(t, config)
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: fill(t, client, "a"), DeliveryTimeout: 8 * time.Second})
	link.discards.Store(true)
	must(producer.Enqueue(t.Context(), record("in flight")))
	<-time.After(100 * time.Millisecond)
	old := must(producer.Enqueue(t.Context(), record("old")))
	<-time.After(7 * time.Second) // the outage goes on
	young := must(producer.Enqueue(t.Context(), record("young")))
	if _, err := old.Wait(t.Context()); err == nil {
		t.Fatal("a record was stored during the outage")
	}
	link.reset()
	must(young.Wait(t.Context()))
}

func TestCloseWithAnEndedContextStillDeliversTheRecords(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: fill(t, client, "a")})
	ctx, cancel := context.WithCancel(t.Context())
	delivery := must(producer.Enqueue(ctx, record("b")))
	cancel()
	must(0, producer.Close(ctx))
	must(delivery.Wait(t.Context()))
}

func TestSendOnceReturnsTheFirstReceiptForAKnownID(t *testing.T) {
	t.Parallel()
	client := connect(t, clusterConfig(t))
	topic := fill(t, client, "a")
	for _, want := range []bool{false, true} {
		receipt, isDuplicate, err := client.SendOnce(t.Context(), topic, "invoice-42", record("b"))
		if err != nil || receipt.Offset != 1 || isDuplicate != want {
			t.Errorf("got %v, %t and %v", receipt, isDuplicate, err)
		}
	}
}
