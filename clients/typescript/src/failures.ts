import { RaftmqError } from "./errors.js";

/**
 * How many errors a producer keeps apart. Beyond it, a failure is counted with an earlier one of the same reason and
 * outcome, so the memory stays bounded.
 */
export const MAX_DISTINCT_FAILURES = 100;

/** An error, and the number of its records whose results the application has not taken. */
export type StandingFailure = { readonly error: RaftmqError; records: number };

/** Holds a producer's standing failures, oldest first. */
export class FailureLog {
  readonly #standing = new Set<StandingFailure>();

  get isEmpty(): boolean {
    return this.#standing.size === 0;
  }

  /** Notes records that have failed together, and returns the argument for `take`. */
  add(error: RaftmqError, records: number): StandingFailure {
    const isAlike = ({ error: other }: StandingFailure) =>
      other.reason === error.reason && other.outcome === error.outcome;
    const alike = this.#standing.size >= MAX_DISTINCT_FAILURES ? [...this.#standing].findLast(isAlike) : undefined;
    const failure = alike ?? { error, records: 0 };
    failure.records += records;
    this.#standing.add(failure);
    return failure;
  }

  /** Withdraws one record. It has no effect on the log if the failure has been cleared. */
  take(failure: StandingFailure): void {
    if (--failure.records === 0) this.#standing.delete(failure);
  }

  clear(): RaftmqError[] {
    const errors = Array.from(this.#standing, ({ error }) => error);
    this.#standing.clear();
    return errors;
  }

  /** Returns the error of a flush, if any. It has the oldest failure's reason, and the outcome that all share. */
  report(topic: string): RaftmqError | undefined {
    const standing = [...this.#standing];
    const first = standing[0]?.error;
    if (!first) return undefined;
    const count = standing.reduce((sum, { records }) => sum + records, 0);
    const subject =
      count === 1 ? `1 record for the topic ${topic} has` : `${count} records for the topic ${topic} have`;
    const advice = "to clear a failure, await its receipt or call clearFailures";
    const outcome = standing.every(({ error }) => error.outcome === first.outcome) ? first.outcome : "UNKNOWN";
    const message = `${subject} failed; ${advice}; the first error: ${first.message}`;
    return new RaftmqError(first.reason, first.code, message, { ...first, outcome, cause: first });
  }
}
