import { isIP, type Socket } from "node:net";
import { checkServerIdentity, type PeerCertificate, type SecureContext } from "node:tls";
import { create, type DescMethod, fromBinary, type Message, toBinary } from "@bufbuild/protobuf";
import * as grpc from "@grpc/grpc-js";
import { errorFromStatus, invalidArgument, messageOf, RaftmqError } from "./errors.js";
import { toBuffer } from "./record.js";
import { onAbort, Scope, sleep } from "./signals.js";

/** A response counts as arriving while its connection receives PROGRESS_BYTES in each such window. */
const PROGRESS_WINDOW_MS = 2_000;
const PROGRESS_BYTES = 2_048;
/** Ends the wait in any case, because behind a proxy the data may belong to other calls. */
const MAX_DOWNLOAD_MS = 180_000;
const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  "grpc.max_receive_message_length": -1,
  "grpc-node.flow_control_window": 8 * 1024 * 1024, // by default, a response waits for a round trip every 64 KiB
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

/** A serialized request. */
export type Request = { method: DescMethod; bytes: Buffer; metadata: grpc.Metadata };

/** One gRPC channel to an address. */
export class Link {
  readonly client: grpc.Client;
  readonly openedAt = performance.now();
  #socket: Socket | undefined;

  constructor(address: string, tls: SecureContext | undefined) {
    const host = address.replace(/^\[|\]?:\d+$/g, "");
    const verify = { checkServerIdentity: (_: string, peer: PeerCertificate) => checkServerIdentity(host, peer) };
    const credentials = tls ? grpc.credentials.createFromSecureContext(tls, verify) : grpc.credentials.createInsecure();
    // gRPC would send an IP address as the TLS server name, which Node.js deprecates. The address is verified anyway.
    const options = { ...CHANNEL_OPTIONS, ...(tls && isIP(host) ? { "grpc.ssl_target_name_override": "raftmq" } : {}) };
    const observed = new ObservedCredentials(credentials, (socket) => {
      this.#socket = socket;
    });
    this.client = new grpc.Client(address, observed, options);
  }

  get isReady(): boolean {
    return this.client.getChannel().getConnectivityState(false) === grpc.connectivityState.READY;
  }

  /** Makes one attempt of a unary call. */
  call({ method, bytes, metadata }: Request, timeoutMs: number, signal: AbortSignal): Promise<Message> {
    return new Promise((resolve, reject) => {
      const call = this.client.makeUnaryRequest(
        pathOf(method),
        (serialized) => serialized,
        (serialized) => fromBinary(method.output, serialized),
        bytes,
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

  /** Is like `call`, but outlasts the timeout for as long as data is arriving. */
  async download(request: Request, timeoutMs: number, signal: AbortSignal): Promise<Message> {
    const scope = new Scope(signal);
    this.#abortWhenSilent(scope, timeoutMs);
    try {
      return await this.call(request, Number.POSITIVE_INFINITY, scope.signal);
    } catch (error) {
      throw scope.signal.aborted && !signal.aborted ? scope.signal.reason : error;
    } finally {
      scope.abort(null);
    }
  }

  async #abortWhenSilent(scope: Scope, timeoutMs: number): Promise<void> {
    const received = () => this.#socket?.bytesRead ?? 0;
    await sleep(timeoutMs - PROGRESS_WINDOW_MS, scope.signal);
    const limit = performance.now() + MAX_DOWNLOAD_MS;
    while (!scope.signal.aborted) {
      const before = received();
      await sleep(PROGRESS_WINDOW_MS, scope.signal);
      if (!scope.signal.aborted && (received() - before < PROGRESS_BYTES || performance.now() > limit)) {
        const details = { outcome: "UNKNOWN", retriable: true } as const;
        const message = "the node did not answer in time";
        scope.abort(new RaftmqError("DEADLINE_EXCEEDED", grpc.status.DEADLINE_EXCEEDED, message, details));
      }
    }
  }
}

/** Reports the socket of each connection, which gRPC shows only to its credentials. */
class ObservedCredentials extends grpc.ChannelCredentials {
  readonly #inner: grpc.ChannelCredentials;
  readonly #onConnected: (socket: Socket) => void;

  constructor(inner: grpc.ChannelCredentials, onConnected: (socket: Socket) => void) {
    super();
    this.#inner = inner;
    this.#onConnected = onConnected;
  }

  _isSecure(): boolean {
    return this.#inner._isSecure();
  }

  _equals(other: grpc.ChannelCredentials): boolean {
    return other === this;
  }

  _createSecureConnector(
    ...parameters: Parameters<grpc.ChannelCredentials["_createSecureConnector"]>
  ): grpc.experimental.SecureConnector {
    const connector = this.#inner._createSecureConnector(...parameters);
    const connect = connector.connect.bind(connector);
    connector.connect = async (socket) => {
      const result = await connect(socket);
      this.#onConnected(result.socket);
      return result;
    };
    return connector;
  }
}
