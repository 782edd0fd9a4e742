import { type BatchHandler, type Handler, headerList, type Message, type NewRecord } from "./record.js";

/** Carries trace contexts in the headers of records. */
export interface Tracing {
  /** Writes the current trace context into `headers`, which are added to a record that is being sent. */
  inject?(headers: Record<string, string>): void;
  /** Calls `handle` in the trace context of a message's `headers`, and returns its result. Batch handlers skip it. */
  around?(headers: Record<string, string>, handle: () => unknown): unknown;
}

/** Returns a record with the trace headers, and leaves the caller's record unchanged. */
export function withTraceHeaders(tracing: Tracing | undefined, record: NewRecord): NewRecord {
  if (!tracing?.inject) return record;
  const injected: Record<string, string> = {};
  tracing.inject(injected);
  const own = headerList(record.headers ?? []).filter(({ name }) => !Object.hasOwn(injected, name));
  return { ...record, headers: [...own, ...headerList(injected)] };
}

/** Adapts a handler to batches of one message, and runs it in the message's trace context. */
export function toBatchHandler(tracing: Tracing | undefined, handler: Handler): BatchHandler {
  return (messages, signal) => {
    const message = messages[0] as Message;
    if (!tracing?.around) return handler(message, signal);
    const headers = Object.fromEntries(message.headers.map(({ name, value }) => [name, value.toString()]));
    return runAround(tracing, headers, () => handler(message, signal));
  };
}

/** Ends with the handler, even if the hook drops its result. The message is acknowledged when this resolves. */
async function runAround(tracing: Tracing, headers: Record<string, string>, handle: () => unknown): Promise<void> {
  let handled: Promise<unknown> | undefined;
  try {
    await tracing.around?.(headers, () => {
      handled = (async () => handle())();
      handled.catch(() => {}); // It is awaited below, which may be later than its rejection.
      return handled;
    });
  } finally {
    await handled;
  }
  if (!handled) throw new Error("tracing.around has returned without calling handle");
}
