import { setTimeout } from "node:timers/promises";
import { durationFromMs } from "@bufbuild/protobuf/wkt";
import { errorFromProto } from "./errors.js";
import type { VerdictFailure } from "./gen/raftmq/v1/queue_pb.js";
import type { WorkerContext } from "./leases.js";
import type { Leased } from "./prefetch.js";

/** The most that one call takes. */
export const MAX_TOKENS = 10_000;
/** Lets handlers that end together share one call. */
export const LINGER_MS = 1;

/** Says what becomes of a message. */
export type Settlement =
  | { kind: "ack" }
  | { kind: "retry"; error: string; delayMs?: number }
  | { kind: "park"; error: string }
  | { kind: "release"; undelivered: boolean };

type TokenResponse = { failures: VerdictFailure[] };

/** Returns the error, if any, of each of a call's tokens. */
export async function tokenErrors(count: number, call: Promise<TokenResponse>): Promise<unknown[]> {
  const errors = new Array<unknown>(count);
  try {
    for (const { position, error } of (await call).failures) errors[position] = error && errorFromProto(error);
  } catch (error) {
    errors.fill(error);
  }
  return errors;
}

/**
 * Settles messages in the background. The next call grows while one is in flight. It has the messages of only one
 * partition, so that it succeeds or is retried as a whole.
 */
export class Settler {
  readonly #context: WorkerContext;
  readonly #onSettled: (leased: Leased, error: unknown) => void;
  readonly #pending = new Map<string | number, { waiting: Leased[]; drained: Promise<void> }>();

  constructor(context: WorkerContext, onSettled: (leased: Leased, error: unknown) => void) {
    this.#context = context;
    this.#onSettled = onSettled;
  }

  settle(leased: Leased, how: Settlement): void {
    const { partition } = leased.lease;
    const key = how.kind === "ack" ? partition : JSON.stringify([partition, how]);
    const pending = this.#pending.get(key);
    if (pending) {
      pending.waiting.push(leased);
    } else {
      const waiting = [leased];
      this.#pending.set(key, { waiting, drained: this.#drain(key, waiting, how) });
    }
  }

  async drained(): Promise<void> {
    await Promise.all(Array.from(this.#pending.values(), ({ drained }) => drained));
  }

  async #drain(key: string | number, waiting: Leased[], how: Settlement): Promise<void> {
    await setTimeout(LINGER_MS);
    while (waiting.length > 0) {
      const batch = waiting.splice(0, MAX_TOKENS);
      const tokens = batch.map(({ token }) => token);
      const errors = await tokenErrors(tokens.length, this.#call(how, tokens, batch.at(-1)?.leader));
      for (const [position, leased] of batch.entries()) this.#onSettled(leased, errors[position]);
    }
    this.#pending.delete(key);
  }

  #call(how: Settlement, tokens: Uint8Array[], leader: number | undefined): Promise<TokenResponse> {
    const { queue, topic, group, ended } = this.#context;
    const request = { topic, group, tokens };
    const policy = { idempotent: true, leader, signal: ended };
    switch (how.kind) {
      case "ack":
        return queue.ack(request, policy);
      case "retry": {
        const delay = how.delayMs === undefined ? undefined : durationFromMs(how.delayMs);
        return queue.retry({ ...request, error: how.error, delay }, policy);
      }
      case "park":
        return queue.park({ ...request, error: how.error }, policy);
      case "release":
        return queue.release({ ...request, undelivered: how.undelivered }, policy);
    }
  }
}
