# How `buf generate` makes the stubs of this module: docs/grpc.md has the command.
version: v2
managed:
  enabled: true
  override:
    - {file_option: go_package, value: client/raftmqv1}
plugins:
  - {local: [go, tool, protoc-gen-go], out: ., opt: module=client}
  - {local: [go, tool, protoc-gen-go-grpc], out: ., opt: module=client}
