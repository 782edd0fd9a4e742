// Member bills orders as a member of a consumer group until it is interrupted.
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
	config := raftmq.ConsumerConfig{Topics: []string{"orders"}, Group: "billing"}
	err = client.Consume(ctx, config, func(ctx context.Context, order *raftmq.Message) error {
		fmt.Printf("billed %s\n", order.Value)
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
}
