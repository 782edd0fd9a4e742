package raftmq

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// Tracing carries trace contexts in the headers of records. Both functions are optional.
type Tracing struct {
	// Inject writes the trace context of ctx into the headers of a record that is being sent.
	Inject func(ctx context.Context, headers HeaderCarrier)
	// Extract returns the context for the handler of one message. It is not called for a batch handler.
	Extract func(ctx context.Context, headers HeaderCarrier) context.Context
}

// HeaderCarrier gives access to a record's headers as text. It implements OpenTelemetry's TextMapCarrier.
type HeaderCarrier struct{ Record *Record }

// Get returns the last value of a header, or "".
func (h HeaderCarrier) Get(name string) string {
	for _, header := range slices.Backward(h.Record.GetHeaders()) {
		if header.Name == name {
			return string(header.Value)
		}
	}
	return ""
}

// Set replaces all values of a header.
func (h HeaderCarrier) Set(name, value string) {
	others := slices.DeleteFunc(h.Record.Headers, func(header *pb.Header) bool { return header.Name == name })
	h.Record.Headers = append(others, &pb.Header{Name: name, Value: []byte(value)})
}

// Keys returns the names of the headers.
func (h HeaderCarrier) Keys() []string {
	var names []string
	for _, header := range h.Record.GetHeaders() {
		names = append(names, header.Name)
	}
	return names
}

// inject returns a record with the trace headers, and leaves the caller's record unchanged.
func (t Tracing) inject(ctx context.Context, record *Record) *Record {
	if t.Inject == nil || record == nil {
		return record
	}
	traced := proto.CloneOf(record)
	t.Inject(ctx, HeaderCarrier{traced})
	return traced
}

// batchHandler adapts a handler to batches of one message, and gives it the message's trace context.
func (t Tracing) batchHandler(handle Handler) BatchHandler {
	return func(ctx context.Context, messages []*Message) error {
		if t.Extract != nil {
			ctx = t.Extract(ctx, HeaderCarrier{messages[0].Record})
		}
		return handle(ctx, messages[0])
	}
}
