// Producer sends one order to the topic "orders".
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	client, err := raftmq.Connect(ctx, raftmq.ConfigFromEnv())
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	producer, err := client.NewProducer(ctx, raftmq.ProducerConfig{Topic: "orders"})
	if err != nil {
		log.Fatal(err)
	}
	receipt, err := producer.Send(ctx, &raftmq.Record{Key: []byte("customer-7"), Value: []byte("a book")})
	if failure, ok := errors.AsType[*raftmq.Error](err); ok {
		log.Fatalf("%s; safe to send again: %t", failure, failure.Outcome == raftmq.NotApplied)
	}
	fmt.Println("stored at offset", receipt.Offset)
	if err := producer.Close(ctx); err != nil {
		log.Fatal(err)
	}
}
