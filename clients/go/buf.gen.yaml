# `make stubs` generates raftmqv1 with this file.
version: v2
clean: true
inputs:
  - directory: ../../proto
    paths: [../../proto/raftmq/v1]
managed:
  enabled: true
  override:
    - {file_option: go_package, value: raftmq.invalid/raftmq.git/clients/go/raftmqv1}
plugins:
  - local: [go, run, google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12]
    out: raftmqv1
    opt: module=raftmq.invalid/raftmq.git/clients/go/raftmqv1
  - local: [go, run, google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2]
    out: raftmqv1
    opt: module=raftmq.invalid/raftmq.git/clients/go/raftmqv1
