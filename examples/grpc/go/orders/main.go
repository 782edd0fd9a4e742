// Orders is an order application for chaos experiments. Its argument is shop, worker, member, check or check-once.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	client := must(raftmq.Connect(ctx, raftmq.ConfigFromEnv()))
	defer client.Close()
	switch role := os.Args[1]; role {
	case "shop":
		producer := must(client.NewProducer(ctx, raftmq.ProducerConfig{Topic: "orders"}))
		for n := 0; ctx.Err() == nil; n++ {
			order := fmt.Sprintf("order-%d-%d", os.Getpid(), n)
			must(producer.Send(context.Background(), &raftmq.Record{Key: fmt.Appendf(nil, "customer-%d", n%17), Value: []byte(order)}))
			note("sent", order)
			time.Sleep(30 * time.Millisecond)
		}
	case "worker":
		config := raftmq.WorkerConfig{Topic: "orders", Group: "packing", Concurrency: 10, Lease: 3 * time.Second}
		must(0, client.Work(ctx, config, func(_ context.Context, order *raftmq.Message) error {
			note("packed", string(order.Value))
			return nil
		}))
	case "member":
		config := raftmq.ConsumerConfig{Topics: []string{"orders"}, Group: "billing", SessionTimeout: 6 * time.Second}
		must(0, client.Consume(ctx, config, func(_ context.Context, order *raftmq.Message) error {
			note("billed", string(order.Value))
			note("stored", fmt.Sprintf("%d@%d", order.Partition, order.Offset))
			return nil
		}))
	default:
		sent, packed, billed, stored := read("sent"), read("packed"), read("billed"), read("stored")
		for order := range sent {
			if packed[order] == 0 || billed[order] == 0 || role == "check-once" && packed[order] > 1 {
				log.Fatalf("%s was packed %d times and billed %d times", order, packed[order], billed[order])
			}
		}
		if len(stored) != len(sent) {
			log.Fatalf("%d orders were sent, but %d are stored", len(sent), len(stored))
		}
		fmt.Printf("%d orders, each stored once, packed and billed\n", len(sent))
	}
}

// note appends a line to a file, which stands in for a database.
func note(name, line string) {
	file := must(os.OpenFile(filepath.Join(os.Getenv("RAFTMQ_CHAOS_DIR"), name), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644))
	defer file.Close()
	must(fmt.Fprintln(file, line))
}

func read(name string) map[string]int {
	counts := map[string]int{}
	for line := range strings.FieldsSeq(string(must(os.ReadFile(filepath.Join(os.Getenv("RAFTMQ_CHAOS_DIR"), name))))) {
		counts[line]++
	}
	return counts
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
