// Benchmark is the Go side of tools/compare/languages.py.
//
// A producer sends its records twice, and prints the seconds until each pass was acknowledged. A worker or a member
// prints the seconds that it took for the second half of its records.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
)

func main() {
	role := flag.String("role", "produce", "produce, work or consume")
	topic := flag.String("topic", "", "the topic to use")
	count := flag.Int("count", 0, "the number of records")
	size := flag.Int("size", 0, "the bytes of each value")
	flag.Parse()
	ctx := context.Background()
	client, err := raftmq.Connect(ctx, raftmq.ConfigFromEnv())
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if *role == "produce" {
		err = produce(ctx, client, *topic, *count, make([]byte, *size))
	} else {
		err = read(ctx, client, *role, *topic, int64(*count))
	}
	if err != nil {
		log.Fatal(err)
	}
}

func produce(ctx context.Context, client *raftmq.Client, topic string, count int, value []byte) error {
	producer, err := client.NewProducer(ctx, raftmq.ProducerConfig{Topic: topic})
	if err != nil {
		return err
	}
	for range 2 {
		began := time.Now()
		for n := range count {
			if _, err := producer.Enqueue(ctx, &raftmq.Record{Key: fmt.Appendf(nil, "key-%d", n%1000), Value: value}); err != nil {
				return err
			}
		}
		if err := producer.Flush(ctx); err != nil {
			return err
		}
		fmt.Println(time.Since(began).Seconds())
	}
	return producer.Close(ctx)
}

func read(ctx context.Context, client *raftmq.Client, role, topic string, count int64) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var handled atomic.Int64
	var began atomic.Pointer[time.Time]
	handle := func(context.Context, *raftmq.Message) error {
		switch handled.Add(1) {
		case count / 2:
			began.Store(new(time.Now()))
		case count:
			fmt.Println(time.Since(*began.Load()).Seconds())
			stop()
		}
		return nil
	}
	if role == "work" {
		return client.Work(ctx, raftmq.WorkerConfig{Topic: topic, Group: "go", Concurrency: 64}, handle)
	}
	return client.Consume(ctx, raftmq.ConsumerConfig{Topics: []string{topic}, Group: topic + "-go"}, handle)
}
