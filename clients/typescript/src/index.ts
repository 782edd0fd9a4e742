// The Node.js client of the raftmq message broker. The API's services are in `raftmq-client/v1/broker` and so on.

export { type Client, connect } from "./client.js";
export type { CallOptions, Stub } from "./connection.js";
export type { ConsumerOptions } from "./consumer.js";
export { errorFromProto, type Outcome, RaftmqError, type Reason } from "./errors.js";
export type { LogFields, Logger } from "./log.js";
export { type Secret, secretFile } from "./login.js";
export { type ConnectOptions, optionsFromEnv } from "./options.js";
export type { Position } from "./position.js";
export type { Producer, ProducerOptions } from "./producer.js";
export type { ReaderOptions } from "./reader.js";
export type { BatchHandler, Handler, Message, NewRecord } from "./record.js";
export type { Compression, Delivery, Receipt } from "./sender.js";
export type { Tls } from "./tls.js";
export type { Tracing } from "./tracing.js";
export { DeadLetter, RetryAfter, type WorkerOptions } from "./worker.js";
