import type { Producer } from "./producer.js";
import { STOP_TIMEOUT_MS } from "./signals.js";

/**
 * Holds the producers that closing the client must close, because they have unsent records or standing failures. An
 * idle producer is not in it, so one that is never closed can still be garbage collected.
 */
export class BusyProducers extends Set<Producer> {
  readonly #accepting = new AbortController();
  /** Is aborted once the client accepts no further records. */
  readonly closing: AbortSignal = this.#accepting.signal;

  /** Rejects further records, and returns the results of closing the producers, of which there may be none. */
  closeAll(): Promise<void>[] {
    this.#accepting.abort(new Error("the client is closed"));
    return [...this].map((producer) => producer.close({ signal: AbortSignal.timeout(2 * STOP_TIMEOUT_MS) }));
  }
}
