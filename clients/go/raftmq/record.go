package raftmq

import (
	"context"
	"time"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// Record is a value with an optional key, headers and queue options. A nil value is a tombstone.
type Record = pb.Record

// Message is a record that was delivered to a worker or a consumer.
type Message struct {
	*Record
	Topic      string
	Partition  uint32
	Offset     uint64
	AppendTime time.Time
	Attempt    int // Attempt counts the deliveries of a queue's message from 1. It is 0 in a consumer group.
}

// Handler processes one message. Delivery is at least once, so it must tolerate duplicates. Its context ends when the
// message's lease or the member's session is lost, but not at a shutdown, which waits for the handler.
type Handler func(ctx context.Context, message *Message) error

// partitionForKey maps a key as the broker does: CRC-16/XMODEM gives its hash slot, and each partition owns a range.
func partitionForKey(key []byte, partitions int) int {
	const slots = 16384
	var crc uint16
	for _, b := range key {
		x := crc>>8 ^ uint16(b)
		x ^= x >> 4
		crc = crc<<8 ^ x<<12 ^ x<<5 ^ x
	}
	return ((int(crc%slots)+1)*partitions - 1) / slots
}
