package raftmq

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
)

// busyProducers holds the producers that closing the client must close, because they have unsent records or standing
// failures. An idle producer is not in it, so one that is never closed can still be garbage collected.
type busyProducers struct {
	mu        sync.Mutex
	producers map[*Producer]struct{}
	closed    bool
}

// add reports whether the client still accepts records.
func (b *busyProducers) add(p *Producer) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.closed {
		b.producers[p] = struct{}{}
	}
	return !b.closed
}

func (b *busyProducers) remove(p *Producer) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.producers, p)
}

func (b *busyProducers) closeAll() error {
	b.mu.Lock()
	b.closed = true
	producers := slices.Collect(maps.Keys(b.producers))
	b.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), 2*stopTimeout)
	defer cancel()
	errs := make([]error, len(producers))
	var closing sync.WaitGroup
	for i, p := range producers {
		closing.Go(func() { errs[i] = p.Close(ctx) })
	}
	closing.Wait()
	return errors.Join(errs...)
}
