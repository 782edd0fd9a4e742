package raftmq_test

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"raftmq.invalid/raftmq.git/clients/go/raftmq"
	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// clusterConfig returns the administrator's configuration for the secured cluster that "make clients" starts.
func clusterConfig(t *testing.T) raftmq.Config {
	if os.Getenv("RAFTMQ_TEST_FILES") == "" {
		t.Skip("this test needs the cluster that 'make clients' starts")
	}
	return raftmq.ConfigFromEnv()
}

func testFile(name string) string { return filepath.Join(os.Getenv("RAFTMQ_TEST_FILES"), name) }

func connect(t *testing.T, config raftmq.Config) *raftmq.Client {
	client := must(raftmq.Connect(t.Context(), config))
	t.Cleanup(func() { client.Close() })
	return client
}

func createTopic(t *testing.T, client *raftmq.Client, request *pb.CreateTopicRequest) string {
	request.Name = "go-" + rand.Text()
	must(pb.NewAdminClient(client).CreateTopic(t.Context(), request))
	return request.Name
}

func newProducer(t *testing.T, client *raftmq.Client, config raftmq.ProducerConfig) *raftmq.Producer {
	producer := must(client.NewProducer(t.Context(), config))
	t.Cleanup(func() { producer.Close(context.Background()) })
	return producer
}

// fill creates a topic of one partition that holds the values.
func fill(t *testing.T, client *raftmq.Client, values ...string) string {
	request := &pb.ProduceRequest{Topic: createTopic(t, client, &pb.CreateTopicRequest{Partitions: 1})}
	for _, value := range values {
		request.Records = append(request.Records, record(value))
	}
	must(pb.NewBrokerClient(client).Produce(t.Context(), request))
	return request.Topic
}

func record(value string) *raftmq.Record { return &raftmq.Record{Value: []byte(value)} }

func stored(t *testing.T, client *raftmq.Client, topic string, partition uint32) (values []string) {
	request := &pb.FetchRequest{Topic: topic, Partition: &partition, Offset: new(uint64(0)), PlainRecords: true}
	for _, one := range must(pb.NewBrokerClient(client).Fetch(t.Context(), request)).Records {
		values = append(values, string(one.Record.Value))
	}
	return values
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expectError(t *testing.T, err error, reason raftmq.Reason, outcome raftmq.Outcome) *raftmq.Error {
	t.Helper()
	failure, ok := errors.AsType[*raftmq.Error](err)
	if !ok || !errors.Is(err, reason) || failure.Outcome != outcome {
		t.Fatalf("got %v, want %s with the outcome %s", err, reason, outcome)
	}
	return failure
}

// proxy stands between a client and one node.
type proxy struct {
	listener net.Listener
	upstream atomic.Pointer[string]
	// discards makes it forward requests, and discard the responses.
	discards atomic.Bool
	// bytesPerSecond slows the responses down, unless it is 0.
	bytesPerSecond atomic.Int64
	// generation counts the calls of silenceOpenConnections.
	generation atomic.Int64
	conns      chan net.Conn
}

func newProxy(t *testing.T, config raftmq.Config) (*proxy, raftmq.Config) {
	p := &proxy{listener: must(net.Listen("tcp", "127.0.0.1:0")), conns: make(chan net.Conn, 1000)}
	p.upstream.Store(&config.Addresses[0])
	t.Cleanup(func() { p.listener.Close() })
	go func() {
		for client, err := p.listener.Accept(); err == nil; client, err = p.listener.Accept() {
			node := must(net.Dial("tcp", *p.upstream.Load()))
			p.conns <- client
			p.conns <- node
			go io.Copy(node, client)
			go io.Copy(gate{client, p, p.generation.Load()}, node)
		}
	}()
	config.Addresses, config.DisableDiscovery = []string{p.listener.Addr().String()}, true
	return p, config
}

// reset breaks the open connections, and lets new ones work.
func (p *proxy) reset() {
	for range len(p.conns) {
		(<-p.conns).Close()
	}
	p.discards.Store(false)
}

func (p *proxy) silenceOpenConnections() { p.generation.Add(1) }

type gate struct {
	io.Writer
	proxy      *proxy
	generation int64
}

func (g gate) Write(data []byte) (int, error) {
	if g.proxy.discards.Load() || g.generation != g.proxy.generation.Load() {
		return len(data), nil
	}
	if rate := g.proxy.bytesPerSecond.Load(); rate > 0 {
		time.Sleep(time.Duration(len(data)) * time.Second / time.Duration(rate))
	}
	return g.Writer.Write(data)
}

// awaitOffset waits until a topic's first partition has a record at the offset.
func awaitOffset(ctx context.Context, client *raftmq.Client, topic string, offset uint64) {
	request := &pb.FetchRequest{Topic: topic, Partition: new(uint32(0)), Offset: &offset, MinOffset: offset + 1}
	must(pb.NewBrokerClient(client).Fetch(ctx, request))
}
