package raftmq

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

const (
	// avoidFor is how long a partition's leader is reached through other nodes after a call to it has failed.
	avoidFor = 15 * time.Second
	// reconnectAfter is the age from which a failure replaces a connection. It spares overloaded nodes the handshakes.
	reconnectAfter = 3 * time.Second
)

// node is an address. Its other fields are guarded by the mutex of its nodeSet.
type node struct {
	address      string
	isDiscovered bool

	link     *link  // nil until the next call
	id       uint32 // 0 until a node has answered there
	failedAt time.Time
}

// nodeSet holds the configured and the discovered addresses, and their connections.
type nodeSet struct {
	transport credentials.TransportCredentials
	open      context.Context

	mu    sync.Mutex
	nodes []*node
}

// pick returns the node with the preferred id unless it has failed lately, and else the one that has gone longest
// without a failure. Any node serves any call, so the preference only saves a hop.
func (s *nodeSet) pick(preferred uint32) *node {
	s.mu.Lock()
	defer s.mu.Unlock()
	best := s.nodes[0]
	for _, n := range s.nodes {
		if preferred != 0 && n.id == preferred && time.Since(n.failedAt) > avoidFor {
			return n
		}
		if n.isUsable() && n.failedAt.Before(best.failedAt) {
			best = n
		}
	}
	return best
}

// isUsable excludes a discovered address until it has answered, because the client may have no route to it.
func (n *node) isUsable() bool { return !n.isDiscovered || n.id != 0 }

func (s *nodeSet) usableCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	count := 0
	for _, n := range s.nodes {
		if n.isUsable() {
			count++
		}
	}
	return count
}

// acquire returns the node's link. Call calls.Done on it afterwards.
func (s *nodeSet) acquire(n *node) (*link, *Error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open.Err() != nil {
		return nil, closedError("client", NotApplied)
	}
	if !slices.Contains(s.nodes, n) {
		return nil, unavailable("%s is no longer a node of the cluster", n.address)
	}
	if n.link == nil {
		opened, err := openLink(n.address, s.transport)
		if err != nil {
			return nil, invalidArgument("Addresses", "%v", err)
		}
		n.link = opened
	}
	n.link.calls.Add(1)
	return n.link, nil
}

// avoid sends the next calls to other nodes. It also replaces the connection, because an address with a load balancer
// or several DNS records may then lead to a healthy node.
func (s *nodeSet) avoid(n *node, failed *link) {
	s.mu.Lock()
	defer s.mu.Unlock()
	n.failedAt = time.Now()
	if n.link == failed && time.Since(failed.openedAt) > reconnectAfter {
		s.retire(n)
	}
}

// retire closes a node's link once its calls have ended. The caller holds the mutex.
func (s *nodeSet) retire(n *node) {
	old := n.link
	if old == nil {
		return
	}
	n.link = nil
	stop := context.AfterFunc(s.open, func() { old.conn.Close() })
	go func() {
		old.calls.Wait()
		if stop() {
			old.conn.Close()
		}
	}()
}

func (s *nodeSet) identify(n *node, id uint32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	n.id = id
}

func (s *nodeSet) unidentified() []*node {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(s.nodes), func(n *node) bool { return n.id != 0 })
}

// update replaces the discovered addresses. A node that a configured address leads to is reached only through that.
func (s *nodeSet) update(advertised []*pb.NodeInfo) {
	s.mu.Lock()
	defer s.mu.Unlock()
	addresses := map[string]uint32{}
	for _, info := range advertised {
		addresses[addressOf(info)] = info.NodeId
	}
	s.nodes = slices.DeleteFunc(s.nodes, func(n *node) bool {
		isGone := n.isDiscovered && addresses[n.address] == 0
		if isGone {
			s.retire(n)
		}
		return isGone
	})
	for address, id := range addresses {
		isKnown := func(n *node) bool { return n.address == address || !n.isDiscovered && n.id == id }
		if !slices.ContainsFunc(s.nodes, isKnown) {
			s.nodes = append(s.nodes, &node{address: address, isDiscovered: true})
		}
	}
}

func (s *nodeSet) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, n := range s.nodes {
		if n.link != nil {
			n.link.conn.Close() // it fails only if the connection is already closed
		}
	}
}
