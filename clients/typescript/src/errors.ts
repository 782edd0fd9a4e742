import { inspect } from "node:util";
import { durationMs } from "@bufbuild/protobuf/wkt";
import { type ServiceError, status } from "@grpc/grpc-js";
import { type Error as EmbeddedError, Outcome as WireOutcome } from "./gen/raftmq/v1/types_pb.js";
import type { KnownReason } from "./tables.js";

/** A stable identifier of an error. CANCELLED means an aborted signal, or a closed client or producer. */
export type Reason = KnownReason | "CANCELLED" | (string & {});

/** Whether a failed request took effect, in any of its attempts. With UNKNOWN, it may have, or may still do so. */
export type Outcome = "NOT_APPLIED" | "UNKNOWN" | "APPLIED";

type Details = Partial<Pick<RaftmqError, "outcome" | "field" | "retriable" | "retryAfterMs" | "metadata">> & {
  cause?: unknown; // an Error has none in a project whose target is older than ES2022
};

/** Describes a failed request. */
export class RaftmqError extends Error {
  override readonly name = "RaftmqError";
  readonly reason: Reason;
  readonly code: status;
  outcome: Outcome;
  /** The path of the request's invalid field, if any. */
  readonly field: string;
  /** Whether the same request may succeed later. */
  readonly retriable: boolean;
  /** The shortest time to wait before a retry. */
  readonly retryAfterMs: number;
  readonly metadata: Readonly<Record<string, string>>;

  constructor(reason: Reason, code: status, message: string, details: Details = {}) {
    super(`${reason}: ${message}`, "cause" in details ? { cause: details.cause } : {});
    this.reason = reason;
    this.code = code;
    this.outcome = details.outcome ?? "NOT_APPLIED";
    this.field = details.field ?? "";
    this.retriable = details.retriable ?? false;
    this.retryAfterMs = details.retryAfterMs ?? 0;
    this.metadata = details.metadata ?? {};
  }

  /** Returns a copy with another outcome. */
  withOutcome(outcome: Outcome): RaftmqError {
    const details = { ...this, ...("cause" in this && { cause: this.cause }), outcome };
    return new RaftmqError(this.reason, this.code, this.message.slice(`${this.reason}: `.length), details);
  }
}

/** Converts an error inside a response, such as one of the failures of an Ack. */
export function errorFromProto(embedded: EmbeddedError): RaftmqError {
  const { reason, code, message, detail, retryAfter, metadata } = embedded;
  return new RaftmqError(reason, code, message, {
    outcome: toOutcome(detail && WireOutcome[detail.outcome]),
    field: detail?.field,
    retriable: detail?.retriable,
    retryAfterMs: retryAfter && durationMs(retryAfter),
    metadata,
  });
}

/** Converts the error of a gRPC call. One without trailers comes from the transport, so its outcome is unknown. */
export function errorFromStatus({ code, details, metadata }: ServiceError): RaftmqError {
  const trailers = metadata.getMap();
  const trailer = (name: string) => trailers[`raftmq-${name}`]?.toString();
  const reason = trailer("reason");
  if (reason === undefined) return transportError(code, details);
  const prefix = "raftmq-metadata-";
  const entries = Object.entries(trailers).filter(([name]) => name.startsWith(prefix));
  return new RaftmqError(reason, code, details, {
    outcome: toOutcome(trailer("outcome")),
    field: trailer("field"),
    retriable: trailer("retriable") === "true",
    retryAfterMs: Number(trailer("retry-after-ms") ?? 0),
    metadata: Object.fromEntries(entries.map(([name, value]) => [name.slice(prefix.length), value.toString()])),
  });
}

function transportError(code: status, message: string): RaftmqError {
  // Only the text tells the HTTP status of a proxy, which has not passed the request on.
  const httpStatus = /HTTP status code (\d+)/.exec(message)?.[1];
  if (httpStatus === "404") return unavailable(message); // it has no route at the moment
  if (httpStatus === "413") return new RaftmqError("MESSAGE_TOO_LARGE", status.RESOURCE_EXHAUSTED, message);
  const transient = { outcome: "UNKNOWN", retriable: true } as const;
  if ([status.UNAVAILABLE, status.CANCELLED, status.INTERNAL, status.UNKNOWN].includes(code)) {
    return new RaftmqError("UNAVAILABLE", status.UNAVAILABLE, message, transient);
  }
  if (code === status.DEADLINE_EXCEEDED) return new RaftmqError("DEADLINE_EXCEEDED", code, message, transient);
  if (code !== status.RESOURCE_EXHAUSTED) return new RaftmqError(status[code], code, message, { outcome: "UNKNOWN" });
  return message.includes("larger than max") // only the text tells a large message from too many calls
    ? new RaftmqError("MESSAGE_TOO_LARGE", code, message, { outcome: "UNKNOWN" })
    : new RaftmqError("OVERLOADED", code, message, transient);
}

function toOutcome(name: string | undefined): Outcome {
  return name === "NOT_APPLIED" || name === "APPLIED" ? name : "UNKNOWN";
}

export function cancelled(signal: AbortSignal, outcome: Outcome): RaftmqError {
  const cause: unknown = signal.reason;
  return cause instanceof Error && cause.name === "TimeoutError"
    ? new RaftmqError("DEADLINE_EXCEEDED", status.DEADLINE_EXCEEDED, cause.message, { outcome, cause, retriable: true })
    : new RaftmqError("CANCELLED", status.CANCELLED, messageOf(cause), { outcome, cause });
}

/** Ends the wait for a request that goes on. */
export function throwUnknown(signal: AbortSignal): never {
  throw cancelled(signal, "UNKNOWN");
}

/** Returns the error of a request that has run out of time. It quotes the errors of the `earlier` attempts. */
export function deadlineExceeded(outcome: Outcome, earlier: readonly RaftmqError[]): RaftmqError {
  const message = ["the time is up", ...new Set(earlier.map((error) => error.message))].join("; after ");
  const last = earlier.at(-1);
  const metadata: Record<string, string> = last ? { last_reason: last.reason } : {};
  const details = { outcome, retriable: true, metadata };
  return new RaftmqError("DEADLINE_EXCEEDED", status.DEADLINE_EXCEEDED, message, details);
}

export function unavailable(message: string): RaftmqError {
  return new RaftmqError("UNAVAILABLE", status.UNAVAILABLE, message, { retriable: true });
}

export function invalidArgument(field: string, problem: string): RaftmqError {
  return new RaftmqError("INVALID_ARGUMENT", status.INVALID_ARGUMENT, `${field}: ${problem}`, { field });
}

/** Throws unless each of the options is undefined, or a whole number that a timer can hold. */
export function checkPositive(options: Record<string, number | undefined>, max = 2 ** 31 - 1): void {
  for (const [name, value] of Object.entries(options)) {
    if (value !== undefined && !(Number.isInteger(value) && value >= 1 && value <= max)) {
      throw invalidArgument(name, `must be a whole number from 1 to ${max}`);
    }
  }
}

export function hasReason(error: unknown, ...reasons: Reason[]): boolean {
  return error instanceof RaftmqError && reasons.includes(error.reason);
}

export function isRetriable(error: unknown): boolean {
  return error instanceof RaftmqError && error.retriable;
}

/** Describes any thrown value in one line. */
export function messageOf(error: unknown): string {
  if (error instanceof AggregateError && !error.message) return error.errors.map(messageOf).join("; ");
  if (error instanceof Error) return error.message || error.name;
  return typeof error === "string" ? error : inspect(error, { breakLength: Number.POSITIVE_INFINITY });
}
