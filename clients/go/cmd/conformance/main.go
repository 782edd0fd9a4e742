// Conformance is the program that "raftmq conformance" runs to test the Go client.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	client, err := raftmq.Connect(ctx, raftmq.ConfigFromEnv())
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	count := 0
	switch role := os.Args[len(os.Args)-1]; role {
	case "produce":
		count, err = produce(ctx, client)
	case "work":
		err = client.Work(ctx, raftmq.WorkerConfig{Topic: "orders", Group: "workers", Concurrency: 8}, handle)
	case "consume":
		config := raftmq.ConsumerConfig{Topics: []string{"orders"}, Group: "readers", SessionTimeout: 6 * time.Second}
		err = client.Consume(ctx, config, handle)
	default:
		err = fmt.Errorf("%q is not produce, work or consume", role)
	}
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("done", count)
}

func produce(ctx context.Context, client *raftmq.Client) (count int, err error) {
	producer, err := client.NewProducer(ctx, raftmq.ProducerConfig{Topic: "orders"})
	if err != nil {
		return 0, err
	}
	var reports sync.WaitGroup
	defer reports.Wait()
	for ; ctx.Err() == nil; count++ {
		number := count
		record := &raftmq.Record{Key: fmt.Appendf(nil, "key-%d", number%16), Value: fmt.Append(nil, number)}
		delivery, err := producer.Enqueue(context.Background(), record)
		if err != nil {
			return count, err
		}
		reports.Go(func() {
			receipt, err := delivery.Wait(context.Background())
			if failure, ok := errors.AsType[*raftmq.Error](err); ok {
				fmt.Println("failed", number, failure.Reason, failure.Outcome)
			} else {
				fmt.Println("stored", number, receipt.Partition, receipt.Offset)
			}
		})
		time.Sleep(40 * time.Millisecond)
	}
	return count, producer.Close(context.Background())
}

func handle(ctx context.Context, message *raftmq.Message) error {
	switch value := string(message.Value); {
	case value == "fails-once" && message.Attempt == 1:
		panic("the first attempt fails")
	case value == "slow":
		select {
		case <-time.After(8 * time.Second):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	fmt.Println("handled", string(message.Value))
	return nil
}
