// Calls the node's JSON API, in which 64-bit numbers, times and durations are strings, and bytes are base64.

import type { Methods } from "./schema";

export type Method = keyof Methods;
/** A message in which any field may be left out. */
export type Input<T> = T extends (infer Item)[]
  ? Input<Item>[]
  : T extends object
    ? { [K in keyof T]?: Input<T[K]> }
    : T;
export type Request<M extends Method> = Input<Methods[M][0]>;
export type Response<M extends Method> = Methods[M][1];

const TIMEOUT_MS = 40_000;

export class ApiError extends Error {
  constructor(
    message: string,
    /** The HTTP status, or 0 if there was no response. */
    readonly status: number,
    readonly reason = "",
  ) {
    super(message);
  }
}

export async function post<T>(path: string, body: unknown, signal?: AbortSignal, timeoutMs = TIMEOUT_MS): Promise<T> {
  let status: number;
  let text: string;
  try {
    const response = await fetch(`api/${path}`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(body),
      signal: AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])]),
    });
    status = response.status;
    text = await response.text();
  } catch {
    throw new ApiError("This node is not responding.", 0);
  }
  let fields: T & { message?: string; reason?: string };
  try {
    fields = JSON.parse(text);
  } catch {
    throw new ApiError(`The response (HTTP ${status}) did not come from a raftmq node.`, status);
  }
  if (status !== 200) throw new ApiError(fields.message ?? `HTTP ${status}`, status, fields.reason);
  return fields;
}

export function call<M extends Method>(method: M, request: Request<M>, signal?: AbortSignal): Promise<Response<M>> {
  return post(method.replace(".", "/"), request, signal);
}
