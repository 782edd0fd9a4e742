package raftmq

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const (
	maxBatchBytes    = 1 << 20
	maxBatchRecords  = 10_000
	batchHeaderBytes = 64 // an upper bound; a topic's size limit includes the header
	recordOverhead   = 80 // the memory that a buffered record takes besides its encoding
)

// ProducerConfig configures a [Producer]. Only Topic is required.
type ProducerConfig struct {
	Topic string
	// BufferBytes limits the records that wait for their acknowledgement. The default is 32 MiB.
	BufferBytes int
	// DeliveryTimeout is how long a batch is retried, from the time of its first record. The default is two minutes.
	DeliveryTimeout time.Duration
}

// Receipt says where a record is stored.
type Receipt struct {
	Partition uint32
	Offset    uint64
}

// Delivery is the future result of [Producer.Enqueue].
type Delivery struct {
	batch *batch
	index int
}

// Wait returns the record's receipt or error. If the context ends first, the record stays in the producer's buffer,
// so the error has the outcome [Unknown].
func (d *Delivery) Wait(ctx context.Context) (Receipt, error) {
	select {
	case <-d.batch.done:
		return d.batch.entries[d.index].receipt, d.batch.entries[d.index].err
	case <-ctx.Done():
		return Receipt{}, contextError(ctx, Unknown)
	}
}

// Producer appends records to a topic, and is safe for concurrent use. Records with the same key go to the same
// partition and are stored in order. Retries never store a record twice.
type Producer struct {
	config     ProducerConfig
	client     *Client
	id         uint64
	buffer     *semaphore.Weighted
	running    context.Context // ends when the buffered records are given up
	abort      context.CancelFunc
	goroutines sync.WaitGroup

	mu         sync.Mutex
	senders    []*sender // one for each partition that the topic has ever had
	partitions int
	batchBytes int
	keyless    int   // selects the partition for records without a key, and moves on with each batch
	failure    error // the first error of a record since the last Flush
	closed     bool
}

// NewProducer returns a producer for an existing topic. Call [Producer.Close] to deliver its last records.
func (c *Client) NewProducer(ctx context.Context, config ProducerConfig) (*Producer, error) {
	if config.BufferBytes < 0 || config.DeliveryTimeout < 0 {
		return nil, invalidArgument("ProducerConfig", "BufferBytes and DeliveryTimeout must not be negative")
	}
	config.BufferBytes = cmp.Or(config.BufferBytes, 32<<20)
	config.DeliveryTimeout = cmp.Or(config.DeliveryTimeout, 2*time.Minute)
	identity, err := pb.NewBrokerClient(c).InitProducer(ctx, &pb.InitProducerRequest{}, Idempotent())
	if err != nil {
		return nil, err
	}
	p := &Producer{config: config, client: c, id: identity.ProducerId, keyless: rand.N(1 << 16)}
	if err := p.describeTopic(ctx); err != nil {
		return nil, err
	}
	p.buffer = semaphore.NewWeighted(int64(config.BufferBytes))
	p.running, p.abort = context.WithCancel(context.Background())
	return p, nil
}

// describeTopic reads the topic's partition count and size limit.
func (p *Producer) describeTopic(ctx context.Context) error {
	described, err := pb.NewAdminClient(p.client).DescribeTopic(ctx, &pb.DescribeTopicRequest{Name: p.config.Topic})
	if err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.partitions = len(described.Topic.Partitions)
	p.batchBytes = min(int(described.Topic.MaxBatchBytes), maxBatchBytes) - batchHeaderBytes
	for len(p.senders) < p.partitions {
		p.senders = append(p.senders, &sender{producer: p, partition: uint32(len(p.senders))})
	}
	return nil
}

// Send appends a record and waits for its acknowledgement. Concurrent calls share batches.
func (p *Producer) Send(ctx context.Context, record *Record) (Receipt, error) {
	delivery, err := p.Enqueue(ctx, record)
	if err != nil {
		return Receipt{}, err
	}
	return delivery.Wait(ctx)
}

// Enqueue copies a record into the buffer, and waits only while that is full. After an error, the record is not sent.
func (p *Producer) Enqueue(ctx context.Context, record *Record) (*Delivery, error) {
	if record == nil {
		return nil, invalidArgument("record", "must not be nil")
	}
	data, err := proto.Marshal(&pb.RecordSet{Records: []*Record{record}}) // a batch is a concatenation of such sets
	if err != nil {
		return nil, invalidArgument("record", "%v", err)
	}
	size := len(data) + recordOverhead
	if size > p.config.BufferBytes {
		message := fmt.Sprintf("the record needs %d bytes, but BufferBytes is %d", size, p.config.BufferBytes)
		return nil, &Error{Reason: ErrMessageTooLarge, Code: codes.ResourceExhausted, Outcome: NotApplied, Message: message}
	}
	if p.buffer.Acquire(ctx, int64(size)) != nil {
		return nil, contextError(ctx, NotApplied)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		p.buffer.Release(int64(size))
		return nil, closedError("producer", NotApplied)
	}
	partition := p.keyless % p.partitions
	if record.Key != nil {
		partition = partitionForKey(record.Key, p.partitions)
	}
	return p.senders[partition].add(record, data), nil
}

// Flush waits until the records enqueued so far are stored or have failed. It returns the first error of any record
// since the last Flush, so that no failure goes unnoticed.
func (p *Producer) Flush(ctx context.Context) error {
	var awaited []*batch
	p.mu.Lock()
	for _, s := range p.senders {
		if s.newest != nil {
			awaited = append(awaited, s.newest)
		}
	}
	p.mu.Unlock()
	for _, b := range awaited {
		select {
		case <-b.done:
		case <-ctx.Done():
			return contextError(ctx, Unknown)
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	failure := p.failure
	p.failure = nil
	return failure
}

// Close rejects further records and flushes the producer. If the context ends first, the remaining records fail.
func (p *Producer) Close(ctx context.Context) error {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	defer p.goroutines.Wait()
	defer p.abort()
	return p.Flush(ctx)
}
