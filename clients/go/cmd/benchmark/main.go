// Benchmark sends records twice for tools/compare_producers.py, and prints the seconds until each pass was acknowledged.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
)

func main() {
	topic := flag.String("topic", "", "the topic to send to")
	count := flag.Int("count", 0, "the number of records")
	size := flag.Int("size", 0, "the bytes of each value")
	flag.Parse()
	if err := run(context.Background(), *topic, *count, make([]byte, *size)); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, topic string, count int, value []byte) error {
	client, err := raftmq.Connect(ctx, raftmq.ConfigFromEnv())
	if err != nil {
		return err
	}
	defer client.Close()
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
