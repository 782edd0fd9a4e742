import { setMaxListeners } from "node:events";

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

/** Calls `listener` once `signal` is aborted, which may be now. Returns a function that removes the listener. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  else signal?.addEventListener("abort", listener, { once: true });
  return () => signal?.removeEventListener("abort", listener);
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
