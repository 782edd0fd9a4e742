package raftmq_test

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

func TestConnectNamesTheFieldOfAnInvalidConfig(t *testing.T) {
	local, secret := []string{"127.0.0.1:1"}, raftmq.SecretValue("secret")
	for _, test := range []struct {
		field  string
		config raftmq.Config
	}{
		{"Addresses", raftmq.Config{}},
		{"Addresses", raftmq.Config{Addresses: []string{"http://127.0.0.1:1"}}},
		{"Password", raftmq.Config{Addresses: local, User: "alice"}},
		{"TLSFile", raftmq.Config{Addresses: local, Token: secret}},
		{"TLSFile", raftmq.Config{Addresses: local, TLSFile: "missing.pem"}},
		{"TLSFile", raftmq.Config{Addresses: local, TLSFile: "doc.go"}},
	} {
		_, err := raftmq.Connect(t.Context(), test.config)
		if failure := expectError(t, err, raftmq.ErrInvalidArgument, raftmq.NotApplied); failure.Field != test.field {
			t.Errorf("got the field %s, want %s", failure.Field, test.field)
		}
	}
}

func whoAmI(t *testing.T, config raftmq.Config) string {
	return must(pb.NewAccessClient(connect(t, config)).WhoAmI(t.Context(), &pb.WhoAmIRequest{})).User
}

func TestConnectAcceptsACertificateFromAnIntermediateCA(t *testing.T) {
	config := clusterConfig(t)
	config.TLSFile = testFile("chained.pem")
	if user := whoAmI(t, config); user != "chained" {
		t.Errorf("got the user %q", user)
	}
}

func TestConnectAcceptsPasswordFilesWithAByteOrderMarkAndCRLF(t *testing.T) {
	config := clusterConfig(t)
	for _, name := range []string{"password.utf-8-sig", "password.utf-16"} {
		config.User, config.Password = "alice", raftmq.SecretFile(testFile(name))
		if user := whoAmI(t, config); user != "alice" {
			t.Errorf("%s: got the user %q", name, user)
		}
	}
}

func TestConnectFailsWithoutRetryingOnAWrongPassword(t *testing.T) {
	config, reads := clusterConfig(t), 0
	config.User, config.Password = "alice", func(context.Context) (string, error) { reads++; return "wrong", nil }
	_, err := raftmq.Connect(t.Context(), config)
	if expectError(t, err, raftmq.ErrUnauthenticated, raftmq.NotApplied); reads != 1 {
		t.Errorf("the password was read %d times", reads)
	}
}

func TestConnectQuotesTheTLSErrorOfAnUntrustedNode(t *testing.T) {
	config := clusterConfig(t)
	config.TLSFile, config.CallTimeout = testFile("other-ca.pem"), 5*time.Second
	_, err := raftmq.Connect(t.Context(), config)
	if failure := expectError(t, err, raftmq.ErrDeadlineExceeded, raftmq.NotApplied); !strings.Contains(failure.Message, "x509") {
		t.Errorf("got %v", failure)
	}
}

func TestConnectInPlainTextToASecuredClusterAdvisesTLS(t *testing.T) {
	config := raftmq.Config{Addresses: clusterConfig(t).Addresses, CallTimeout: 5 * time.Second}
	_, err := raftmq.Connect(t.Context(), config)
	if failure := expectError(t, err, raftmq.ErrDeadlineExceeded, raftmq.NotApplied); !strings.Contains(failure.Message, "TLSFile") {
		t.Errorf("got %v", failure)
	}
}

func TestCallReadsTheTokenAgainAfterItsSessionEnded(t *testing.T) {
	config := clusterConfig(t)
	access := pb.NewAccessClient(connect(t, config))
	tokens := strings.Fields(string(must(os.ReadFile(testFile("sessions.txt")))))
	var current atomic.Int32
	config.Token = func(context.Context) (string, error) { return tokens[current.Load()], nil }
	client := connect(t, config)
	current.Store(1)
	must(access.Logout(t.Context(), &pb.LogoutRequest{Token: tokens[0]}))
	for user := ""; user != "bob"; { // a node may learn of the logout a moment later
		user = must(pb.NewAccessClient(client).WhoAmI(t.Context(), &pb.WhoAmIRequest{})).User
	}
}

func TestCallReturnsTheReasonAndFieldOfARejection(t *testing.T) {
	client := connect(t, clusterConfig(t))
	_, err := pb.NewBrokerClient(client).Fetch(t.Context(), &pb.FetchRequest{Topic: fill(t, client, "a"), Offset: new(uint64(0))})
	if failure := expectError(t, err, raftmq.ErrInvalidArgument, raftmq.NotApplied); failure.Field != "partition" {
		t.Errorf("got the field %q", failure.Field)
	}
}

func TestWriteFailsOverFromAnAddressThatRefusesConnections(t *testing.T) {
	config := clusterConfig(t)
	dead, throughProxy := newProxy(t, config)
	dead.listener.Close()
	config.Addresses = append(slices.Repeat(throughProxy.Addresses, 5), config.Addresses[0])
	client := connect(t, config)
	if got := stored(t, client, fill(t, client, "a"), 0); !slices.Equal(got, []string{"a"}) {
		t.Errorf("got %q", got)
	}
}

func TestWriteWithALostResponseIsUnknownAndNotRepeated(t *testing.T) {
	direct := connect(t, clusterConfig(t))
	topic := fill(t, direct, "a")
	link, config := newProxy(t, clusterConfig(t))
	client := connect(t, config)
	link.discards.Store(true)
	go func() { awaitOffset(t.Context(), direct, topic, 1); link.reset() }()
	_, err := pb.NewBrokerClient(client).Produce(t.Context(), &pb.ProduceRequest{Topic: topic, Records: []*pb.Record{record("b")}})
	expectError(t, err, raftmq.ErrUnavailable, raftmq.Unknown)
	if got := stored(t, client, topic, 0); !slices.Equal(got, []string{"a", "b"}) {
		t.Errorf("got %q", got)
	}
}

func TestStreamEndsWithATypedError(t *testing.T) {
	stream := must(pb.NewBrokerClient(connect(t, clusterConfig(t))).Subscribe(t.Context()))
	subscription := &pb.Subscription{Topic: "missing", Partition: new(uint32(0)), Offset: new(uint64(0))}
	must(0, stream.Send(&pb.SubscribeRequest{Subscription: subscription, Records: 1}))
	_, err := stream.Recv()
	expectError(t, err, raftmq.ErrUnknownTopic, raftmq.NotApplied)
}

func TestCallWithACancelledContextWrapsItsError(t *testing.T) {
	client := connect(t, clusterConfig(t))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := pb.NewAdminClient(client).ListTopics(ctx, &pb.ListTopicsRequest{})
	if expectError(t, err, raftmq.ErrCancelled, raftmq.NotApplied); !errors.Is(err, context.Canceled) {
		t.Errorf("%v does not wrap the context's error", err)
	}
}
