// Calls of the node's API. Numbers of 64 bits, times and durations are strings there, and bytes are base64.

import type { Methods } from "./schema";

export type Method = keyof Methods;
/** A message in which any field may be left out. */
export type Input<T> = T extends (infer Item)[]
  ? Input<Item>[]
  : T extends object
    ? { [K in keyof T]?: Input<T[K]> }
    : T;
export type Request<M extends Method> = Input<Methods[M][0]>;
export type Answer<M extends Method> = Methods[M][1];

const WAIT_MS = 40_000;

export class ApiError extends Error {
  constructor(
    message: string,
    /** Of HTTP; 0: there was no answer. */
    readonly status: number,
    readonly reason = "",
  ) {
    super(message);
  }
}

export async function post<T>(path: string, body: unknown, signal?: AbortSignal, waitMs = WAIT_MS): Promise<T> {
  let status: number;
  let text: string;
  try {
    const response = await fetch(`api/${path}`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(body),
      signal: AbortSignal.any([AbortSignal.timeout(waitMs), ...(signal ? [signal] : [])]),
    });
    status = response.status;
    text = await response.text();
  } catch {
    throw new ApiError("This node does not answer.", 0);
  }
  let fields: T & { message?: string; reason?: string };
  try {
    fields = JSON.parse(text);
  } catch {
    throw new ApiError(`Something else than the node answered: HTTP ${status}.`, status);
  }
  if (status !== 200) throw new ApiError(fields.message ?? `HTTP ${status}`, status, fields.reason);
  return fields;
}

export function call<M extends Method>(method: M, request: Request<M>, signal?: AbortSignal): Promise<Answer<M>> {
  return post(method.replace(".", "/"), request, signal);
}
