package main

import (
	"context"
	"errors"
	"log"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "client/raftmqv1"
)

const (
	group = "packing"
	// Results name the verdict by a number of the client's choice. Here it tells acknowledgements from others.
	acknowledged = 1
)

// Orders are packed by a worker, and one of them fails at first. Returns at which attempt each was packed.
func packOrders(ctx context.Context, conn *grpc.ClientConn, topic string) (map[string]uint32, error) {
	queue := pb.NewQueueClient(conn)
	created := &pb.CreateTopicRequest{Name: topic, Partitions: partitions, ReplicationFactor: 3}
	if _, err := pb.NewAdminClient(conn).CreateTopic(ctx, created); err != nil {
		return nil, err
	}
	// Only to have other settings than the defaults: the first worker makes the group.
	settings := &pb.QueueGroupSettings{Backoff: &pb.Backoff{First: &durationpb.Duration{Nanos: 50e6}}}
	if _, err := queue.SetGroup(ctx, &pb.SetGroupRequest{Topic: topic, Group: group, Settings: settings}); err != nil {
		return nil, err
	}
	orders := &pb.ProduceRequest{Topic: topic}
	for _, order := range []string{"apples", "eggs", "flour", "milk"} {
		orders.Records = append(orders.Records, &pb.Record{Value: []byte(order)})
	}
	if _, err := pb.NewBrokerClient(conn).Produce(ctx, orders); err != nil {
		return nil, err
	}
	packed := map[string]uint32{}
	err := work(ctx, queue, topic, len(orders.Records), func(message *pb.QueueMessage) error {
		order := string(message.Record.Value)
		if order == "eggs" && message.Attempt == 1 {
			return errors.New("one is broken")
		}
		packed[order] = message.Attempt
		return nil
	})
	return packed, err
}

// A worker: messages are pushed as far as it has granted credit, and its verdicts go back on the same stream. Ends when
// `count` messages are done, or with an error when the node goes: then begin again, through any other. In single calls
// it is Receive, then Ack or Retry, as in ../node/queue.js.
func work(
	ctx context.Context, queue pb.QueueClient, topic string, count int, handle func(*pb.QueueMessage) error,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // what has come and is not settled goes to others when its lease is over
	stream, err := queue.Work(ctx)
	if err != nil {
		return err
	}
	// Where Send fails, the stream is over, and Recv tells why.
	send := func(request *pb.WorkRequest) { _ = stream.Send(request) }
	grant := func(messages, bytes int) {
		credit := &pb.WorkCredit{Messages: uint64(messages), Bytes: uint64(bytes)}
		send(&pb.WorkRequest{Request: &pb.WorkRequest_Credit{Credit: credit}})
	}
	subscription := &pb.ReceiveRequest{Topic: topic, Group: group}
	send(&pb.WorkRequest{Request: &pb.WorkRequest_Subscription{Subscription: subscription}})
	grant(10, 1<<20) // so much may be here at once
	for done := 0; done < count; {
		answer, err := stream.Recv()
		if err != nil {
			return err
		}
		for _, message := range answer.GetMessages().GetMessages() {
			send(verdict(topic, message, handle(message)))
			grant(1, proto.Size(message.Record))
		}
		if result := answer.GetVerdict(); result != nil {
			switch {
			case result.Error != nil:
				return errors.New(result.Error.Message)
			case len(result.Failures) > 0: // too late: the message is handed out again, perhaps to another worker
				log.Print(result.Failures[0].Error.Message)
			case result.CorrelationId == acknowledged:
				done++
			}
		}
	}
	return nil
}

// What failed comes again after a while. When it has failed too often it is parked, and `raftmq queue peek` shows why.
func verdict(topic string, message *pb.QueueMessage, failure error) *pb.WorkRequest {
	tokens := [][]byte{message.Token}
	if failure != nil {
		retry := &pb.RetryRequest{Topic: topic, Group: group, Tokens: tokens, Error: failure.Error()}
		return &pb.WorkRequest{Request: &pb.WorkRequest_Retry{Retry: retry}}
	}
	ack := &pb.AckRequest{Topic: topic, Group: group, Tokens: tokens}
	return &pb.WorkRequest{CorrelationId: acknowledged, Request: &pb.WorkRequest_Ack{Ack: ack}}
}
