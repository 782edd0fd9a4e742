import type { RaftmqError } from "./errors.js";

/** The state of a FailureLog when a flush began. */
type Mark = { count: number; standing: RaftmqError | undefined; wasReported: boolean };

/**
 * Decides which error a flush rejects with. A producer cannot tell whose record has failed, so every flush gets the
 * error until it has been reported and a later record has been stored.
 */
export class FailureLog {
  /** The number of errors that flushes have reported. */
  reports = 0;
  /** The number of batches that have failed. */
  #count = 0;
  #latest: RaftmqError | undefined;
  /** The error of a flush that begins now. */
  #standing: RaftmqError | undefined;
  #isReported = false;

  noteFailure(error: RaftmqError): void {
    this.#count++;
    this.#latest = error;
    if (!this.#standing || this.#isReported) {
      this.#standing = error;
      this.#isReported = false;
    }
  }

  /** Withdraws the standing error if it was reported before the stored batch was begun, when `reports` had that value. */
  noteSuccess(reports: number): void {
    if (this.#isReported && reports === this.reports) {
      this.#standing = undefined;
      this.#isReported = false;
    }
  }

  mark(onlyUnreported: boolean): Mark {
    const standing = onlyUnreported && this.#isReported ? undefined : this.#standing;
    return { count: this.#count, standing, wasReported: this.#isReported };
  }

  /** Returns the error of a flush. One that was already reported at the mark lapses if a later record is stored. */
  report(mark: Mark): RaftmqError | undefined {
    let error = mark.wasReported && !this.#standing ? undefined : mark.standing;
    if (this.#count > mark.count) error = this.#standing ?? this.#latest;
    if (error && this.#standing && !this.#isReported) {
      this.#isReported = true;
      this.reports++;
    }
    return error;
  }
}
