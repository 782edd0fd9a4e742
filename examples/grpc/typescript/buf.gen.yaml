version: v2
plugins:
  - local: protoc-gen-ts_proto
    out: stubs
    opt: [outputServices=grpc-js, forceLong=bigint, esModuleInterop=true, importSuffix=.js]
