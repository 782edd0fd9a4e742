// Package raftmq is the Go client of the raftmq message broker.
//
// [Connect] returns a [Client], which fails over between the nodes of a cluster:
//
//   - [Client.NewProducer] appends records in batches, in order and without duplicates.
//   - [Client.Work] runs a queue worker, which extends its leases while the handler runs.
//   - [Client.Consume] runs a member of a consumer group, which sends heartbeats while the handler runs.
//   - [Client.Read] replays a topic from an offset or a time.
//
// For every other call, pass the client to a generated stub, as in raftmqv1.NewAdminClient(client).
// A failed call returns an [*Error], which has a reason and says whether the request took effect.
package raftmq
