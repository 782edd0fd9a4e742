// Worker packs the orders of a queue until it is interrupted.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	client, err := raftmq.Connect(ctx, raftmq.ConfigFromEnv())
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	config := raftmq.WorkerConfig{Topic: "orders", Group: "packing", Concurrency: 8}
	err = client.Work(ctx, config, func(ctx context.Context, order *raftmq.Message) error {
		if len(order.Value) == 0 {
			return fmt.Errorf("the order is empty: %w", raftmq.ErrDeadLetter)
		}
		fmt.Printf("packed %s\n", order.Value)
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
}
