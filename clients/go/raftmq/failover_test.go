package raftmq_test

import (
	"os"
	"testing"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

func TestClientReconnectsThroughItsOnlyAddressWhenTheNodeIsSilent(t *testing.T) {
	t.Parallel()
	link, config := newProxy(t, clusterConfig(t))
	client := connect(t, config)
	must(0, client.Ping(t.Context()))
	link.silenceOpenConnections()
	must(pb.NewAdminClient(client).ListTopics(t.Context(), &pb.ListTopicsRequest{}))
	link.discards.Store(true)
	if client.Ping(t.Context()) == nil {
		t.Error("a client that is cut off is healthy")
	}
}

func TestClientRejectsAnotherClusterBehindItsAddress(t *testing.T) {
	t.Parallel()
	clusterConfig(t)
	first, second := os.Getenv("RAFTMQ_TEST_EAST"), os.Getenv("RAFTMQ_TEST_WEST")
	link, config := newProxy(t, raftmq.Config{Addresses: []string{first}})
	client := connect(t, config)
	topic := fill(t, client, "a")
	producer := newProducer(t, client, raftmq.ProducerConfig{Topic: topic})
	link.upstream.Store(&second)
	link.reset()
	for err := error(nil); err == nil; { // until the client has seen the connection break
		err = client.Ping(t.Context())
	}
	_, err := producer.Send(t.Context(), record("b"))
	expectError(t, err, raftmq.ErrPreconditionFailed, raftmq.NotApplied)
}
