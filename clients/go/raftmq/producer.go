package raftmq

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const (
	maxBatchBytes    = 1 << 20
	maxBatchRecords  = 10_000
	batchHeaderBytes = 64 // an upper bound; a topic's size limit includes the header
	recordOverhead   = 80 // the memory that a buffered record takes besides its encoding
	// maxTopicAge is how long an idle producer trusts the partition count, which a busy one gets with each response.
	maxTopicAge = time.Second
)

// ProducerConfig configures a [Producer]. Only Topic is required.
type ProducerConfig struct {
	Topic string
	// BufferBytes limits the records that wait for their acknowledgement. The default is 32 MiB.
	BufferBytes int
	// DeliveryTimeout is how long a record is retried. The default is two minutes.
	DeliveryTimeout time.Duration
	// Compression applies to each batch. The default is none.
	Compression Compression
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

// Wait returns the record's receipt or error. Once it has returned the error, [Producer.Flush] no longer does.
// If the context ends first, the record stays in the producer's buffer, so the error has the outcome [Unknown].
func (d *Delivery) Wait(ctx context.Context) (Receipt, error) {
	select {
	case <-d.batch.done:
	case <-ctx.Done():
	}
	select {
	case <-d.batch.done: // a known result wins over an ended context
	default:
		return Receipt{}, contextError(ctx, Unknown)
	}
	e := &d.batch.entries[d.index]
	if e.err == nil {
		return e.receipt, nil
	}
	d.batch.producer.takeFailure(e)
	return Receipt{}, e.err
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
	describing sync.Mutex // lets concurrent callers share one call

	mu          sync.Mutex
	senders     []*sender // one for each partition that the topic has ever had
	topicID     uint64
	partitions  int
	describedAt time.Time // when the partition count was last confirmed, or could not be
	batchBytes  int
	batches     int // that are not finished
	keyless     int // selects the partition for records without a key, and moves on with each batch
	failures    failureLog
	closed      bool
}

// NewProducer returns a producer for an existing topic. Call [Producer.Close] to deliver its last records.
func (c *Client) NewProducer(ctx context.Context, config ProducerConfig) (*Producer, error) {
	if config.BufferBytes < 0 || config.DeliveryTimeout < 0 {
		return nil, invalidArgument("ProducerConfig", "BufferBytes and DeliveryTimeout must not be negative")
	}
	if config.Compression != NoCompression && config.Compression != Zstd {
		return nil, invalidArgument("Compression", "must be NoCompression or Zstd")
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
func (p *Producer) describeTopic(ctx context.Context, options ...grpc.CallOption) error {
	described, err := pb.NewAdminClient(p.client).DescribeTopic(ctx, &pb.DescribeTopicRequest{Name: p.config.Topic}, options...)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.describedAt = time.Now()
	if err != nil {
		return err
	}
	// A topic never loses partitions, so a lower count comes from a node that lags.
	if count := len(described.Topic.Partitions); count > p.partitions || described.Topic.TopicId != p.topicID {
		p.topicID, p.partitions = described.Topic.TopicId, count
	}
	p.batchBytes = min(int(described.Topic.MaxBatchBytes), maxBatchBytes) - batchHeaderBytes
	for len(p.senders) < p.partitions {
		p.senders = append(p.senders, &sender{producer: p, partition: uint32(len(p.senders)), limit: maxBatchRecords})
	}
	return nil
}

// confirmPartitions reads the partition count again if the producer has been idle, so that a key is not sent to the
// partition that it had before the topic changed. If no node answers soon, the old count stands.
func (p *Producer) confirmPartitions() {
	p.describing.Lock()
	defer p.describing.Unlock()
	p.mu.Lock()
	isStale := p.batches == 0 && time.Since(p.describedAt) > maxTopicAge
	p.mu.Unlock()
	if isStale {
		ctx, cancel := context.WithTimeout(p.running, 2*time.Second)
		defer cancel()
		_ = p.describeTopic(ctx, retryPolicy{idempotent: true, attemptTimeout: time.Second})
	}
}

// Send appends a record and waits for its acknowledgement. Concurrent calls share batches.
func (p *Producer) Send(ctx context.Context, record *Record) (Receipt, error) {
	delivery, err := p.Enqueue(ctx, record)
	if err != nil {
		return Receipt{}, err
	}
	return delivery.Wait(ctx)
}

// Enqueue copies a record into the buffer, and waits while that is full. After an error, the record is not sent.
// The first record after an idle second also waits for the topic's partition count, for up to two seconds.
func (p *Producer) Enqueue(ctx context.Context, record *Record) (*Delivery, error) {
	if record == nil {
		return nil, invalidArgument("record", "must not be nil")
	}
	record = p.client.tracing.inject(ctx, record)
	data, err := proto.Marshal(&pb.RecordSet{Records: []*Record{record}}) // a batch is a concatenation of such sets
	if err != nil {
		return nil, invalidArgument("record", "%v", err)
	}
	size := len(data) + recordOverhead
	if size > p.config.BufferBytes {
		message := fmt.Sprintf("the record needs %d bytes, but BufferBytes is %d", size, p.config.BufferBytes)
		return nil, &Error{Reason: ErrMessageTooLarge, Code: codes.ResourceExhausted, Outcome: NotApplied, Message: message}
	}
	p.confirmPartitions()
	if p.buffer.Acquire(ctx, int64(size)) != nil {
		return nil, contextError(ctx, NotApplied)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		p.buffer.Release(int64(size))
		return nil, closedError("producer", NotApplied)
	}
	if p.batches == 0 && !p.client.producers.add(p) {
		p.buffer.Release(int64(size))
		return nil, closedError("client", NotApplied)
	}
	partition := p.keyless % p.partitions
	if record.Key != nil {
		partition = partitionForKey(record.Key, p.partitions)
	}
	return p.senders[partition].add(record, data), nil
}

// Flush waits until the records enqueued so far are stored or have failed. It returns an error while any failure
// stands, whichever goroutine enqueued the record. A failure stands until [Producer.Send] or [Delivery.Wait] has
// returned it, or until [Producer.ClearFailures] is called.
func (p *Producer) Flush(ctx context.Context) error {
	var awaited []*batch
	p.mu.Lock()
	for _, s := range p.senders {
		if s.newest != nil && !s.newest.isFinished {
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
	return p.failures.report(p.config.Topic)
}

// ClearFailures returns the standing errors, oldest first, and lets flushes succeed again. Records that failed together
// share one error. Beyond 100 errors, only those with a new reason or outcome are kept.
func (p *Producer) ClearFailures() []error {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer p.noteIfIdle()
	return p.failures.clear()
}

func (p *Producer) takeFailure(e *entry) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if e.standing != nil {
		p.failures.take(e.standing)
		e.standing = nil
		p.noteIfIdle()
	}
}

// noteIfIdle tells the client if it has nothing left to deliver or report for this producer. The caller holds the mutex.
func (p *Producer) noteIfIdle() {
	if p.batches == 0 && (p.closed || len(p.failures.standing) == 0) {
		p.client.producers.remove(p)
	}
}

// Close rejects further records and flushes the producer. If the context ends first, the remaining records fail. If it
// has already ended, as it has when a deferred Close runs at a shutdown, they get ten seconds.
func (p *Producer) Close(ctx context.Context) error {
	if hasEnded(ctx) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), 2*stopTimeout)
		defer cancel()
	}
	p.mu.Lock()
	p.closed = true
	p.noteIfIdle()
	p.mu.Unlock()
	defer p.goroutines.Wait()
	defer p.abort()
	return p.Flush(ctx)
}
