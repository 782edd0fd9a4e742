// What the programs here share: the whole API as `call("Service.Method", request)`, from the descriptor set.
"use strict";

const fs = require("node:fs");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const protoLoader = require("@grpc/proto-loader");

const SERVICES = ["Admin", "Broker", "Queue", "Groups", "Exchanges"];

// While a node stops, or a partition is between two leaders, calls end with UNAVAILABLE. gRPC sends these again by
// itself. Publish is among them because it has a message id here: without one, records might be appended twice.
const REPEATABLE = ["Queue", "Groups", "Exchanges", "Broker/Fetch", "Broker/ListOffsets"];
const AGAIN = {
  name: REPEATABLE.map((name) => {
    const [service, method] = name.split("/");
    return { service: `raftmq.v1.${service}`, method };
  }),
  retryPolicy: {
    maxAttempts: 5,
    initialBackoff: "0.2s",
    maxBackoff: "2s",
    backoffMultiplier: 2,
    retryableStatusCodes: ["UNAVAILABLE"],
  },
};

// ADDRESS: HOST:PORT of any node; or of several, `ipv4:HOST:PORT,HOST:PORT`, of which the first that answers is taken.
function connect(descriptors, address) {
  // 64-bit integers as text: a JavaScript number holds 53 bits.
  const options = { keepCase: true, longs: String, enums: String, bytes: Buffer, defaults: true, oneofs: true };
  const codecs = protoLoader.loadFileDescriptorSetFromBuffer(fs.readFileSync(descriptors), options);
  const api = grpc.loadPackageDefinition(codecs).raftmq.v1;
  const settings = {
    "grpc.service_config": JSON.stringify({ methodConfig: [AGAIN] }),
    "grpc.max_receive_message_length": -1, // an answer may be larger than the 4 MiB of the default
  };
  const stubs = {};
  for (const name of SERVICES) stubs[name] = new api[name](address, grpc.credentials.createInsecure(), settings);
  return {
    call(method, request) {
      const [service, name] = method.split(".");
      return promisify(stubs[service][name].bind(stubs[service]))(request);
    },
    stubs, // for streams
    codecs, // for what is serialised inside of messages
    close: () => Object.values(stubs).forEach((stub) => stub.close()),
  };
}

// Why a call failed, in a word that does not change: see raftmq/errors.py.
function reason(error) {
  return error.metadata?.get("raftmq-reason")[0];
}

// What a program's `main` returns is printed as JSON.
function run(main) {
  const [descriptors, address, ...rest] = process.argv.slice(2);
  const raftmq = connect(descriptors, address);
  main(raftmq, ...rest)
    .then((report) => console.log(JSON.stringify(report)))
    .catch((error) => {
      console.error(error);
      process.exitCode = 1;
    })
    .finally(raftmq.close);
}

module.exports = { reason, run };
