package raftmq

import (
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

	leased *leasedMessage // nil unless a worker has received it
}

func newMessage(topic string, partition uint32, stored *pb.StoredRecord) *Message {
	appended := time.UnixMilli(stored.AppendTimeMs)
	return &Message{Record: stored.Record, Topic: topic, Partition: partition, Offset: stored.Offset, AppendTime: appended}
}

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
