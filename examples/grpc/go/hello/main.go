package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "client/raftmqv1"
)

func main() {
	conn, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	defer conn.Close()
	broker := pb.NewBrokerClient(conn)
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	sent, err := broker.Produce(ctx, &pb.ProduceRequest{
		Topic: "greetings", Records: []*pb.Record{{Value: []byte("hello")}},
	})
	check(err)
	fetched, err := broker.Fetch(ctx, &pb.FetchRequest{
		Topic: "greetings", Partition: &sent.Receipt.Partition, Offset: sent.Receipt.BaseOffset, PlainRecords: true,
	})
	check(err)
	fmt.Println(string(fetched.Records[0].Record.Value))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
