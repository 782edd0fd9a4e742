import { setMaxListeners } from "node:events";

/**
 * Limits each step of a shutdown that needs the cluster. Together, they fit into Kubernetes' default grace period of
 * 30 seconds.
 */
export const STOP_TIMEOUT_MS = 5_000;

export type Cancellable = { signal?: AbortSignal };

/** An AbortController that follows other signals until it ends. Unlike AbortSignal.any, it leaves nothing in them. */
export class Scope extends AbortController {
  constructor(...parents: (AbortSignal | undefined)[]) {
    super();
    setMaxListeners(0, this.signal);
    for (const parent of parents) {
      const forget = onAbort(parent, () => this.abort(parent?.reason));
      onAbort(this.signal, forget);
    }
  }
}

/** Returns a scope that ends STOP_TIMEOUT_MS after `parent`, or after this call if that is later. Abort it after use. */
export function withGrace(parent: AbortSignal | undefined): Scope {
  const scope = new Scope();
  const forget = onAbort(parent, () => {
    const timer = setTimeout(() => scope.abort(parent?.reason), STOP_TIMEOUT_MS);
    onAbort(scope.signal, () => clearTimeout(timer));
  });
  onAbort(scope.signal, forget);
  return scope;
}

/** Adding a listener to a signal takes time in proportion to those that it has, so each signal gets only one. */
class Listeners extends Set<() => void> {
  handleEvent(): void {
    for (const listener of this) listener();
    this.clear();
  }
}

const listenersOf = new WeakMap<AbortSignal, Listeners>();

/** Calls `listener` once `signal` is aborted, which may be now. Returns a function that removes the listener. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (!signal || signal.aborted) {
    if (signal) listener();
    return () => {};
  }
  const listeners = listenersOf.get(signal) ?? new Listeners();
  if (listeners.size === 0) {
    listenersOf.set(signal, listeners);
    signal.addEventListener("abort", listeners, { once: true });
  }
  listeners.add(listener);
  return () => {
    if (listeners.delete(listener) && listeners.size === 0) signal.removeEventListener("abort", listeners);
  };
}

/** Waits for a time, or until `signal` is aborted. It never rejects. */
export async function sleep(ms: number, signal: AbortSignal): Promise<void> {
  let timer: NodeJS.Timeout | undefined;
  const elapsed = new Promise((resolve) => {
    timer = setTimeout(resolve, ms);
  });
  await abortable(elapsed, signal, () => undefined);
  clearTimeout(timer);
}

/** Waits for `work`. If `signal` is aborted first, it returns or throws what `instead` does. */
export function abortable<T>(work: Promise<T>, signal: AbortSignal | undefined, instead: (signal: AbortSignal) => T) {
  if (!signal) return work;
  return new Promise<T>((resolve, reject) => {
    const forget = onAbort(signal, () => resolve(Promise.resolve(signal).then(instead)));
    work.then(resolve, reject).finally(forget);
  });
}

/** Wakes one waiting loop. A notification that nobody waits for is kept. */
export class Notifier {
  #isNotified = false;
  #wake: (() => void) | undefined;

  notify(): void {
    this.#isNotified = true;
    this.#wake?.();
    this.#wake = undefined;
  }

  /** Resolves at a notification, after the timeout, or when `signal` is aborted. */
  async wait(timeoutMs: number, signal: AbortSignal): Promise<void> {
    if (!this.#isNotified) {
      let timer: NodeJS.Timeout | undefined;
      const woken = new Promise<void>((resolve) => {
        this.#wake = resolve;
        timer = setTimeout(resolve, timeoutMs);
      });
      const forget = onAbort(signal, () => this.notify());
      await woken;
      forget();
      clearTimeout(timer);
    }
    this.#isNotified = false;
  }
}
