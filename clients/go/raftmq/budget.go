package raftmq

import "time"

const (
	minResponseBytes = 64 << 10
	// fullResponseBytes is the size from which a member takes whole batches, which may be that large.
	fullResponseBytes = 1 << 20
	maxResponseBytes  = 4 << 20
	// A response that takes longer than slowResponse shrinks the budget, and one within a quarter of it may grow it.
	slowResponse = time.Second
)

// responseBudget is the size of the responses to ask for. It starts small, because the link may be slow.
type responseBudget struct{ bytes int }

func (b *responseBudget) size() uint32 { return uint32(max(b.bytes, minResponseBytes)) }

func (b *responseBudget) isFull() bool { return b.bytes >= fullResponseBytes }

func (b *responseBudget) observe(bytes int, elapsed time.Duration) {
	switch size := int(b.size()); {
	case elapsed > slowResponse:
		b.bytes = min(size/2, int(float64(bytes)/elapsed.Seconds()))
	case elapsed < slowResponse/4 && bytes >= size/2:
		b.bytes = min(4*size, maxResponseBytes)
	}
}
