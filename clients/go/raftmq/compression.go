package raftmq

import (
	"sync"

	"github.com/klauspost/compress/zstd"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// Compression says how a producer compresses its batches.
type Compression int

// The supported kinds of compression.
const (
	NoCompression Compression = iota
	Zstd
)

var zstdEncoder = sync.OnceValue(func() *zstd.Encoder {
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest))
	if err != nil {
		panic(err) // only an invalid option fails
	}
	return encoder
})

// apply compresses a batch, if that makes it smaller.
func (c Compression) apply(batch *pb.RecordBatch) {
	if c != Zstd {
		return
	}
	if compressed := zstdEncoder().EncodeAll(batch.Records, nil); len(compressed) < len(batch.Records) {
		batch.Records, batch.Header.Codec = compressed, pb.Codec_CODEC_ZSTD
	}
}
