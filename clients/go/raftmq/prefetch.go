package raftmq

import (
	"slices"
	"sync"
	"time"
)

const (
	defaultPrefetch = 2000
	// prefetchTime is how much work a worker keeps ready, judging by the speed of its handlers.
	prefetchTime     = 100 * time.Millisecond
	maxPrefetchBytes = 8 << 20
	// maxPrefetchAge is how long a message may wait for a handler before it is left to other workers.
	maxPrefetchAge = time.Second
	maxReceived    = 10_000 // in one call
)

// prefetchBuffer holds the messages that wait for a handler, and decides how many more to receive.
type prefetchBuffer struct {
	concurrency int
	batchSize   int
	limit       int
	changed     signal

	mu          sync.Mutex
	ready       []*Message
	readyBytes  int
	handlers    int           // the goroutines that call take
	handlerTime time.Duration // a moving average per batch, or 0 until the first has ended
	suspects    int           // received, and not yet settled
}

// wanted returns how many messages to receive now.
func (b *prefetchBuffer) wanted() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	ahead := 0
	if b.handlerTime > 0 {
		ahead = int(min(int64(b.limit), int64(b.concurrency*b.batchSize)*int64(prefetchTime)/int64(b.handlerTime)))
	}
	// A crash must not cost two suspects their last attempt.
	if b.suspects > 0 || len(b.ready) > ahead/2 || b.readyBytes > maxPrefetchBytes {
		return 0
	}
	return min((b.concurrency-b.handlers)*b.batchSize+ahead-len(b.ready), maxReceived)
}

// add buffers messages, and returns how many more goroutines must start to call take.
func (b *prefetchBuffer) add(messages []*Message) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, message := range messages {
		b.readyBytes += message.leased.bytes
		if message.leased.isSuspect {
			b.suspects++
		}
	}
	b.ready = append(b.ready, messages...)
	started := min(b.concurrency-b.handlers, len(b.ready))
	b.handlers += started
	return started
}

// take returns the next batch, given how long the caller's last one took. After an empty batch, the caller must end.
//
// A message that has failed before is handled alone, so that it cannot fail others again.
func (b *prefetchBuffer) take(lastTime time.Duration) []*Message {
	b.mu.Lock()
	defer b.mu.Unlock()
	defer b.changed.notify()
	if lastTime > 0 && b.handlerTime == 0 {
		b.handlerTime = lastTime
	} else if lastTime > 0 {
		b.handlerTime += (lastTime - b.handlerTime) / 8
	}
	if len(b.ready) == 0 {
		b.handlers--
		return nil
	}
	first, count := b.ready[0].leased, 1
	for count < min(b.batchSize, len(b.ready)) {
		next := b.ready[count].leased
		if first.hasFailed || next.hasFailed || next.lease != first.lease {
			break
		}
		count++
	}
	return b.remove(count)
}

// takeStale removes the messages that have waited too long, and stops prefetching until the handlers are fast again.
func (b *prefetchBuffer) takeStale() []*Message {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.ready) == 0 || time.Since(b.ready[0].leased.receivedAt) < maxPrefetchAge {
		return nil
	}
	b.handlerTime = 0
	return b.remove(len(b.ready))
}

func (b *prefetchBuffer) takeAll() []*Message {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.remove(len(b.ready))
}

func (b *prefetchBuffer) remove(count int) []*Message {
	removed := slices.Clone(b.ready[:count])
	clear(b.ready[:count])
	b.ready = b.ready[count:]
	for _, message := range removed {
		b.readyBytes -= message.leased.bytes
	}
	return removed
}

func (b *prefetchBuffer) noteSuspectSettled() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.suspects--
	b.changed.notify()
}
