import { isIP } from "node:net";
import { checkServerIdentity, type PeerCertificate, type SecureContext } from "node:tls";
import { create, type DescMethod, fromBinary, type Message, toBinary } from "@bufbuild/protobuf";
import * as grpc from "@grpc/grpc-js";
import { errorFromStatus, invalidArgument, messageOf, type RaftmqError } from "./errors.js";
import { Broker, type GetServerInfoResponse } from "./gen/raftmq/v1/broker_pb.js";
import { toBuffer } from "./record.js";
import { onAbort } from "./signals.js";

const CONNECT_TIMEOUT_MS = 3_000;
const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  "grpc.max_receive_message_length": -1,
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 60_000, // on a slow link, the reply to a ping waits behind data
  "grpc.enable_retries": 0,
  "grpc.enable_channelz": 0,
  "grpc.enable_http_proxy": 0,
  "grpc.service_config_disable_resolution": 1,
  "grpc.use_local_subchannel_pool": 1,
};

export function pathOf(method: DescMethod): string {
  return `/${method.parent.typeName}/${method.name}`;
}

export function serialize(method: DescMethod, request: object): Buffer {
  if (Buffer.isBuffer(request)) return request; // the producer's is encoded already
  try {
    return toBuffer(toBinary(method.input, create(method.input, request as Record<string, unknown>)));
  } catch (error) {
    throw invalidArgument("request", messageOf(error));
  }
}

/** The channel to one address. */
export class Node {
  readonly #address: string;
  readonly #tls: () => Promise<SecureContext | undefined>;
  readonly #closed: AbortSignal;
  #client: grpc.Client | undefined;
  #connecting: Promise<grpc.Client> | undefined;
  /** The node's id, or 0 until it has answered. */
  id = 0;
  failedAt = Number.NEGATIVE_INFINITY;

  constructor(address: string, tls: () => Promise<SecureContext | undefined>, closed: AbortSignal) {
    this.#address = address;
    this.#tls = tls;
    this.#closed = closed;
    onAbort(closed, () => this.#client?.close());
  }

  /**
   * Returns a connected client, or rejects with the outcome NOT_APPLIED. If a request itself had to open the
   * connection, a refused connection could not be told apart from a lost response.
   */
  async connect(metadata: grpc.Metadata): Promise<grpc.Client> {
    const isReady = this.#client?.getChannel().getConnectivityState(false) === grpc.connectivityState.READY;
    if (this.#client && isReady && !this.#connecting) return this.#client;
    this.#connecting ??= this.#reconnect(metadata).finally(() => {
      this.#connecting = undefined;
    });
    return this.#connecting;
  }

  async #reconnect(metadata: grpc.Metadata): Promise<grpc.Client> {
    const tls = await this.#tls();
    this.#closed.throwIfAborted();
    this.#client?.close(); // calls in flight go on
    const client = dial(this.#address, tls);
    this.#client = client;
    try {
      const method = Broker.method.getServerInfo;
      const info = await unary(client, method, Buffer.alloc(0), metadata, CONNECT_TIMEOUT_MS, this.#closed);
      this.id = (info as GetServerInfoResponse).header?.nodeId ?? 0;
    } catch (error) {
      if (client.getChannel().getConnectivityState(false) === grpc.connectivityState.READY) return client;
      client.close();
      throw Object.assign(error as RaftmqError, { outcome: "NOT_APPLIED" });
    }
    return client;
  }
}

function dial(address: string, tls: SecureContext | undefined): grpc.Client {
  if (!tls) return new grpc.Client(address, grpc.credentials.createInsecure(), CHANNEL_OPTIONS);
  // gRPC would send an IP address as the TLS server name, which Node.js deprecates. The address is verified either way.
  const host = address.replace(/^\[|\]?:\d+$/g, "");
  const verify = { checkServerIdentity: (_: string, peer: PeerCertificate) => checkServerIdentity(host, peer) };
  const options = isIP(host) ? { ...CHANNEL_OPTIONS, "grpc.ssl_target_name_override": "raftmq" } : CHANNEL_OPTIONS;
  return new grpc.Client(address, grpc.credentials.createFromSecureContext(tls, verify), options);
}

/** Makes one attempt of a unary call. */
export function unary(
  client: grpc.Client,
  method: DescMethod,
  request: Buffer,
  metadata: grpc.Metadata,
  timeoutMs: number,
  signal: AbortSignal,
): Promise<Message> {
  return new Promise((resolve, reject) => {
    const call = client.makeUnaryRequest(
      pathOf(method),
      (bytes) => bytes,
      (bytes) => fromBinary(method.output, bytes),
      request,
      metadata,
      { deadline: Date.now() + timeoutMs },
      (error, response) => {
        forget();
        if (error) reject(errorFromStatus(error));
        else resolve(response as Message);
      },
    );
    const forget = onAbort(signal, () => call.cancel());
  });
}
