// This program uses a generated stub through the library. It has one order pushed to it on a Work stream, and
// acknowledges it on the same stream.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

func main() {
	if err := packOne(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func packOne(ctx context.Context) error {
	client, err := raftmq.Connect(ctx, raftmq.ConfigFromEnv())
	if err != nil {
		return err
	}
	defer client.Close()
	stream, err := pb.NewQueueClient(client).Work(ctx)
	if err != nil {
		return err
	}
	send := func(request *pb.WorkRequest) { _ = stream.Send(request) } // if it fails, Recv returns the reason
	send(&pb.WorkRequest{Request: &pb.WorkRequest_Subscription{Subscription: &pb.ReceiveRequest{Topic: "orders", Group: "pushed"}}})
	send(&pb.WorkRequest{Request: &pb.WorkRequest_Credit{Credit: &pb.WorkCredit{Messages: 1, Bytes: 1 << 20}}})
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		for _, order := range response.GetMessages().GetMessages() {
			fmt.Printf("packed %s\n", order.Record.Value)
			ack := &pb.AckRequest{Topic: "orders", Group: "pushed", Tokens: [][]byte{order.Token}}
			send(&pb.WorkRequest{Request: &pb.WorkRequest_Ack{Ack: ack}})
		}
		if verdict := response.GetVerdict(); verdict != nil {
			err := raftmq.ErrorFromProto(verdict.Error)
			for _, failure := range verdict.Failures {
				err = errors.Join(err, raftmq.ErrorFromProto(failure.Error))
			}
			return err
		}
	}
}
