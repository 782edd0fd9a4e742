package raftmq

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// pollWait is short, so that a silent node is noticed soon, and because a worker that stops waits for its last poll.
// Cancelling the poll could lose a response, whose messages would stay leased.
const pollWait = 2 * time.Second

// receiver makes a worker's Receive calls, one at a time, and fits them to the speed of the link.
type receiver struct {
	queue  pb.QueueClient
	config WorkerConfig

	budget      responseBudget
	longerLease time.Duration // nonzero while responses take a large part of the usual lease to arrive
	groupExists bool
}

// receive returns a response, and the earliest time at which its leases can have been granted.
func (r *receiver) receive(ctx context.Context, count int) (*pb.ReceiveResponse, time.Time, error) {
	request := &pb.ReceiveRequest{
		Topic:       r.config.Topic,
		Group:       r.config.Group,
		Worker:      processName(),
		MaxMessages: uint32(count),
		MaxBytes:    r.budget.size(),
		MaxWait:     durationpb.New(pollWait),
		Fill:        true,
		// Recreating a group that was deleted would deliver the whole topic again.
		OnlyExistingGroup: r.groupExists,
	}
	if lease := max(r.config.Lease, r.longerLease); lease != 0 {
		request.Lease = durationpb.New(lease)
	}
	var sent time.Time
	// The messages of a lost response return when their lease ends.
	response, err := r.queue.Receive(ctx, request, retryPolicy{idempotent: true, isDownload: true, sentAt: &sent})
	if err != nil {
		return nil, sent, err
	}
	granted := sent.Add(response.Waited.AsDuration())
	if len(response.Messages) > 0 {
		r.groupExists = true
		r.adapt(response, time.Since(granted))
	}
	return response, granted, nil
}

func (r *receiver) adapt(response *pb.ReceiveResponse, elapsed time.Duration) {
	size := 0
	for _, message := range response.Messages {
		size += len(message.Record.GetKey()) + len(message.Record.GetValue()) + len(message.Token)
	}
	r.budget.observe(size, elapsed)
	if elapsed < slowResponse {
		r.longerLease = 0
	} else if size >= minResponseBytes && elapsed > response.Lease.AsDuration()/3 {
		r.longerLease = 4 * elapsed // a lease cannot be extended before its token has arrived
	}
}

// processName names this process to operators, as a worker or a member.
var processName = sync.OnceValue(func() string {
	host, _ := os.Hostname()
	return fmt.Sprintf("%.100s-%d", host, os.Getpid())
})
