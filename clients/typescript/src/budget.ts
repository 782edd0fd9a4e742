export const MIN_RESPONSE_BYTES = 64 * 1024;
/** The size from which a member takes whole batches, which may be that large. */
const FULL_RESPONSE_BYTES = 1024 * 1024;
const MAX_RESPONSE_BYTES = 4 * 1024 * 1024;
/** A response that takes longer shrinks the budget, and one within a quarter of this time may grow it. */
export const SLOW_RESPONSE_MS = 1_000;

/** The size of the responses to ask for. It starts small, because the link may be slow. */
export class ResponseBudget {
  bytes = MIN_RESPONSE_BYTES;

  get isFull(): boolean {
    return this.bytes >= FULL_RESPONSE_BYTES;
  }

  observe(bytes: number, elapsedMs: number): void {
    if (elapsedMs > SLOW_RESPONSE_MS) {
      this.bytes = Math.max(MIN_RESPONSE_BYTES, Math.floor(Math.min(this.bytes / 2, (bytes * 1_000) / elapsedMs)));
    } else if (elapsedMs < SLOW_RESPONSE_MS / 4 && bytes >= this.bytes / 2) {
      this.bytes = Math.min(4 * this.bytes, MAX_RESPONSE_BYTES);
    }
  }
}
