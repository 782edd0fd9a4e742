const fs = require("node:fs");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const protoLoader = require("@grpc/proto-loader");

async function main(descriptors, address) {
  const options = { keepCase: true, longs: String, defaults: true };
  const definition = protoLoader.loadFileDescriptorSetFromBuffer(fs.readFileSync(descriptors), options);
  const { Broker } = grpc.loadPackageDefinition(definition).raftmq.v1;
  const broker = new Broker(address, grpc.credentials.createInsecure());
  const call = (method, request) => promisify(broker[method]).call(broker, request);

  const { receipt } = await call("Produce", { topic: "greetings", records: [{ value: Buffer.from("hello") }] });
  const { records } = await call("Fetch", {
    topic: "greetings", partition: receipt.partition, offset: receipt.base_offset, plain_records: true,
  });
  console.log(records[0].record.value.toString());
  broker.close();
}

main(...process.argv.slice(2));
