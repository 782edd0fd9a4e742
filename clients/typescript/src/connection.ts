import { Readable, type Writable } from "node:stream";
import { setTimeout as wait } from "node:timers/promises";
import type { SecureContext } from "node:tls";
import type { DescMethod, DescService, Message, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { fromBinary } from "@bufbuild/protobuf";
import type { Duration } from "@bufbuild/protobuf/wkt";
import * as grpc from "@grpc/grpc-js";
import type { Outcome } from "./errors.js";
import { cancelled, checkPositive, deadlineExceeded, errorFromStatus, RaftmqError, unavailable } from "./errors.js";
import { Broker, type GetServerInfoResponse } from "./gen/raftmq/v1/broker_pb.js";
import { type Link, pathOf, serialize } from "./link.js";
import { type LogFields, type Warn, warner } from "./log.js";
import { Login } from "./login.js";
import type { Node } from "./node.js";
import { NodeSet } from "./nodes.js";
import type { ConnectOptions } from "./options.js";
import { abortable, onAbort, Scope, sleep } from "./signals.js";
import { readOnlyMethods } from "./tables.js";
import type { Tracing } from "./tracing.js";

/** How long a node may be silent before the next one is tried. A long poll's wait is added. */
const ATTEMPT_TIMEOUT_MS = 5_000;
const FIRST_BACKOFF_MS = 20;
const MAX_BACKOFF_MS = 500;
const MAX_DISCOVERY_INTERVAL_MS = 60_000;
/** How long a call waits for new credentials. The cluster and a password's file never change at the same moment. */
const LOGIN_PATIENCE_MS = 15_000;

export interface CallOptions {
  signal?: AbortSignal;
  /** The time limit of the call with all its retries, or of opening a stream. */
  timeoutMs?: number;
  /**
   * Declares that the request is safe to repeat, as a Produce with a message id is. Otherwise a call that changes
   * something is not retried once its outcome is unknown.
   */
  idempotent?: boolean;
}

export interface RetryPolicy extends CallOptions {
  attemptTimeoutMs?: number;
  /** The id of the node to prefer. */
  leader?: number;
  /** Accepts errors that the node does not call retriable. */
  alsoRetry?: (error: RaftmqError) => boolean;
  /** Rejects errors that the caller can handle better. */
  neverRetry?: (error: RaftmqError) => boolean;
  /** Lets an attempt outlast every timeout while its response is arriving. */
  isDownload?: boolean;
  /** Is called before each attempt is sent. */
  onSent?: () => void;
  /** The outcome of earlier calls with the same request. */
  outcome?: Outcome;
}

/** The methods of a service. A stream that fails is not resumed; open a new one, which goes to another node. */
export type Stub<Service extends DescService, Options = CallOptions> = {
  [Name in keyof Service["method"]]: Call<Service["method"][Name], Options>;
};

type Call<Method extends DescMethod, Options> = Method["methodKind"] extends "unary"
  ? (request: Input<Method>, options?: Options) => Promise<MessageShape<Method["output"]>>
  : (requests: Requests<Input<Method>>, options?: Options) => AsyncIterable<MessageShape<Method["output"]>>;

type Input<Method extends DescMethod> = MessageInitShape<Method["input"]>;
type Requests<Request> = Iterable<Request> | AsyncIterable<Request>;

/** What an attempt is made with. */
type Route = { node: Node; link: Link; credentials: Promise<grpc.Metadata>; metadata: grpc.Metadata };
type Attempt<Result> = (route: Route, signal: AbortSignal) => Promise<Result>;

/** Gives up on a silent node early enough to renew a lease or session through another one. */
export function keepAlivePolicy(lifetimeMs: number, signal?: AbortSignal): RetryPolicy {
  return { idempotent: true, signal, attemptTimeoutMs: Math.min(Math.max(lifetimeMs / 4, 1_000), ATTEMPT_TIMEOUT_MS) };
}

/** Makes calls to whichever node answers. */
export class Connection {
  readonly #open = new Scope();
  readonly #options: ConnectOptions;
  readonly #login: Login;
  readonly #nodes: NodeSet;

  constructor(options: ConnectOptions, tls: SecureContext | undefined) {
    this.#options = options;
    this.#login = new Login(options.user, options.password ?? options.token);
    this.#nodes = new NodeSet(options, tls, this.#open.signal);
  }

  get tracing(): Tracing | undefined {
    return this.#options.tracing;
  }

  close(): void {
    this.#open.abort(new Error("the client is closed"));
  }

  warner(fields: LogFields): Warn {
    return warner(this.#options.logger, fields);
  }

  /**
   * Learns which node is behind each address, so that batches can go straight to their partition's leader, and finds
   * the other nodes. It runs until the client is closed, and does not keep the process alive.
   */
  async discover(): Promise<void> {
    const { signal } = this.#open;
    const identify = () => Promise.allSettled(this.#nodes.unidentified.map((n) => connect(n, this.#login.metadata())));
    for (let waitMs = 1_000; !signal.aborted; waitMs = Math.min(4 * waitMs, MAX_DISCOVERY_INTERVAL_MS)) {
      await identify();
      if (this.#options.discovery ?? true) {
        // No topic can have this name, and a request without names would return all topics.
        const metadata = this.stub(Broker).getMetadata({ topics: ["*"] });
        await Promise.allSettled([metadata.then(({ nodes }) => this.#nodes.update(nodes)).then(identify)]);
      }
      await Promise.allSettled([wait(waitMs, undefined, { signal, ref: false })]);
    }
  }

  async ping(signal: AbortSignal | undefined): Promise<void> {
    const policy = { idempotent: true, signal };
    await this.#retry(policy, performance.now() + ATTEMPT_TIMEOUT_MS, async ({ link, metadata }, attempting) => {
      const request = { method: Broker.method.getServerInfo, bytes: Buffer.alloc(0), metadata };
      const { unready } = (await link.call(request, 2_000, attempting)) as GetServerInfoResponse;
      if (unready.length > 0) throw unavailable(unready.join("; "));
    });
  }

  stub<Service extends DescService>(service: Service): Stub<Service, RetryPolicy> {
    const entries = service.methods.map((method) => {
      const call = method.methodKind === "unary" ? this.#call : this.#stream;
      return [method.localName, (call as (method: DescMethod) => unknown).bind(this, method)];
    });
    return Object.fromEntries(entries);
  }

  async #call(method: DescMethod, request: { maxWait?: Partial<Duration> }, policy: RetryPolicy = {}) {
    const bytes = serialize(method, request);
    const waitMs = Number(request.maxWait?.seconds ?? 0) * 1e3 + (request.maxWait?.nanos ?? 0) / 1e6;
    const deadline = this.#deadline(policy, waitMs);
    const idempotent = policy.idempotent ?? readOnlyMethods.has(pathOf(method));
    let timeouts = 0;
    return this.#retry({ ...policy, idempotent }, deadline, async ({ link, metadata }, signal) => {
      // Once every node has timed out, the link or the request is slow. An attempt that cannot be repeated gets all
      // the time.
      const rounds = timeouts && Math.floor(timeouts / this.#nodes.usable.length);
      const patienceMs = waitMs + (policy.attemptTimeoutMs ?? ATTEMPT_TIMEOUT_MS) * 2 ** rounds;
      const timeoutMs = Math.ceil(Math.min(deadline - performance.now(), idempotent ? patienceMs : Infinity));
      const serialized = { method, bytes, metadata };
      policy.onSent?.();
      try {
        const response = await (policy.isDownload
          ? link.download(serialized, patienceMs, signal)
          : link.call(serialized, timeoutMs, signal));
        this.#login.wasAccepted = true;
        this.#nodes.checkCluster(response);
        return response;
      } catch (error) {
        if ((error as RaftmqError).code === grpc.status.DEADLINE_EXCEEDED) timeouts++;
        throw error;
      }
    });
  }

  async *#stream(method: DescMethod, requests: Requests<object>, policy: RetryPolicy = {}): AsyncIterable<Message> {
    const route = await this.#retry(policy, this.#deadline(policy, 0), async (route) => route);
    const parse = (bytes: Buffer) => fromBinary(method.output, bytes);
    const call = route.link.client.makeBidiStreamRequest(
      pathOf(method),
      (bytes: Buffer) => bytes,
      parse,
      route.metadata,
    );
    const scope = new Scope(policy.signal, this.#open.signal);
    onAbort(scope.signal, () => call.cancel());
    const source = Readable.from(requests, { highWaterMark: 1 }).map((request) => serialize(method, request));
    source.on("error", (error) => scope.abort(error)).pipe(call as Writable);
    try {
      yield* call;
    } catch (error) {
      if (scope.signal.aborted) throw cancelled(scope.signal, "UNKNOWN");
      const failure = errorFromStatus(error as grpc.ServiceError);
      this.#learn(failure, route.node, route.credentials);
      throw failure;
    } finally {
      scope.abort();
      source.destroy();
    }
  }

  #deadline({ timeoutMs }: CallOptions, waitMs: number): number {
    checkPositive({ timeoutMs });
    return performance.now() + (timeoutMs ?? waitMs + (this.#options.callTimeoutMs ?? 30_000));
  }

  /** Makes attempts until one succeeds or must not be repeated. The outcome of its error covers all of them. */
  async #retry<Result>(policy: RetryPolicy, deadline: number, attempt: Attempt<Result>): Promise<Result> {
    const scope = new Scope(policy.signal, this.#open.signal);
    const { signal } = scope;
    const timeUp = Symbol();
    let isDownloading = false;
    const timer = setTimeout(() => isDownloading || scope.abort(timeUp), deadline - performance.now());
    let outcome = policy.outcome ?? "NOT_APPLIED";
    let recent: RaftmqError[] = []; // one for each node, because a node that is down says nothing about the others
    let rejectedSince: number | undefined;
    try {
      for (let backoffMs = FIRST_BACKOFF_MS; !signal.aborted; backoffMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS)) {
        const node = this.#nodes.pick(policy.leader);
        const credentials = this.#login.metadata();
        try {
          const route = await abortable<Route | undefined>(connect(node, credentials), signal, () => undefined);
          isDownloading = policy.isDownload ?? false;
          if (route && !signal.aborted) return await attempt(route, signal);
          if (signal.reason === timeUp) this.#login.reject(credentials); // the secret's function may hang
        } catch (thrown) {
          if (!(thrown instanceof RaftmqError)) throw thrown;
          if (isDownloading && performance.now() >= deadline - 1) scope.abort(timeUp);
          isDownloading = false;
          if (outcome !== "APPLIED" && thrown.outcome !== "NOT_APPLIED") outcome = thrown.outcome;
          const error = thrown.withOutcome(outcome); // other calls may have waited for the same connection
          if (!signal.aborted || signal.reason === timeUp) this.#learn(error, node, credentials);
          if (signal.aborted) break; // the attempt was cut short, so its error says nothing new
          rejectedSince = error.reason === "UNAUTHENTICATED" ? (rejectedSince ?? performance.now()) : undefined;
          const mayRetry =
            rejectedSince === undefined
              ? error.retriable || policy.alsoRetry?.(error)
              : this.#login.mayChange && performance.now() - rejectedSince < LOGIN_PATIENCE_MS;
          if (!mayRetry || (outcome !== "NOT_APPLIED" && !policy.idempotent) || policy.neverRetry?.(error)) throw error;
          recent = [...recent, error].slice(-this.#nodes.usable.length);
          await sleep(Math.max(error.retryAfterMs, Math.random() * backoffMs), signal);
        }
      }
      throw signal.reason === timeUp ? deadlineExceeded(outcome, recent) : cancelled(signal, outcome);
    } finally {
      clearTimeout(timer);
      scope.abort(null); // a reason of its own spares the cost of an exception
    }
  }

  #learn(error: RaftmqError, node: Node, credentials: Promise<grpc.Metadata>): void {
    if (error.code === grpc.status.UNAUTHENTICATED) this.#login.reject(credentials);
    if (error.code === grpc.status.UNAVAILABLE || error.code === grpc.status.DEADLINE_EXCEEDED) node.avoid();
  }
}

async function connect(node: Node, credentials: Promise<grpc.Metadata>): Promise<Route> {
  const metadata = await credentials;
  return { node, link: await node.connect(metadata), credentials, metadata };
}
