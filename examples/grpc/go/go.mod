module examples

go 1.26.0

require raftmq.invalid/raftmq.git/clients/go v0.0.0

require (
	github.com/klauspost/compress v1.20.4 // indirect
	golang.org/x/net v0.60.0 // indirect
	golang.org/x/sync v0.23.0 // indirect
	golang.org/x/sys v0.48.0 // indirect
	golang.org/x/text v0.42.0 // indirect
	google.golang.org/genproto/googleapis/rpc v0.0.0-20260921155816-b14227669459 // indirect
	google.golang.org/grpc v1.86.0 // indirect
	google.golang.org/protobuf v1.36.12 // indirect
)

replace raftmq.invalid/raftmq.git/clients/go => ../../../clients/go
