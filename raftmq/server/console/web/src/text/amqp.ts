// Decodes the AMQP properties that a record keeps in its headers. See docs/reference/message-format.md.

import type { Header } from "../api/schema";
import { type Bytes, brief, decode, toBase64 } from "./bytes";
import { clock } from "./numbers";

const LAYOUT = "amqp:properties";
const ENVELOPE = "amqp";
/** The properties of the basic class in wire order, each with its size. Strings and the table have a length prefix. */
const PROPERTIES: [name: string, size: number | "string" | "table"][] = [
  ["content_type", "string"],
  ["content_encoding", "string"],
  ["headers", "table"],
  ["delivery_mode", 1],
  ["priority", 1],
  ["correlation_id", "string"],
  ["reply_to", "string"],
  ["expiration", "string"],
  ["message_id", "string"],
  ["timestamp", 8],
  ["type", "string"],
  ["user_id", "string"],
  ["app_id", "string"],
  ["cluster_id", "string"],
];

/** The labels and formats of the values that have no record header of their own. */
const SHOWN: Record<string, [label: string, format?: (value: string) => string]> = {
  exchange: ["Exchange", (name) => name || "(default)"],
  delivery_mode: ["Delivery mode", (mode) => ({ 1: "transient", 2: "persistent" })[mode] ?? mode],
  priority: ["Priority"],
  expiration: ["Expiration", (ms) => `${ms} ms`],
  timestamp: ["Timestamp", (seconds) => (Number(seconds) < 1e11 ? clock(1000 * Number(seconds)) : seconds)],
  user_id: ["User ID (unverified)"],
  cluster_id: ["Cluster ID"],
};

/** Parse the older format: exchange, routing key and properties as on the wire. Throws if it is cut short. */
function parseEnvelope(data: Uint8Array): Record<string, unknown> {
  const view = new DataView(data.buffer);
  let at = 0;
  const advance = (size: number) => {
    at += size;
    if (at > data.length) throw new RangeError("The envelope is cut short.");
    return at - size;
  };
  const string = () => new TextDecoder().decode(data.subarray(advance(view.getUint8(advance(1))), at));
  const found: Record<string, unknown> = { exchange: string(), routing_key: string() };
  const flags = view.getUint16(advance(2));
  for (const [position, [name, size]] of PROPERTIES.entries()) {
    if (!(flags & (0x8000 >> position))) continue;
    if (size === "table") advance(view.getUint32(advance(4)));
    else if (size === "string") found[name] = string();
    else found[name] = size === 1 ? view.getUint8(advance(1)) : view.getBigUint64(advance(8));
  }
  return found;
}

/** Return the labelled AMQP properties in a header, or undefined if it holds none or is malformed. */
export function amqpProperties({ name, value }: Header): [string, string][] | undefined {
  if (name !== LAYOUT && name !== ENVELOPE) return undefined;
  try {
    const data = decode(value);
    const found = name === LAYOUT ? JSON.parse(new TextDecoder().decode(data)) : parseEnvelope(data);
    if (typeof found.exchange !== "string") return undefined;
    return Object.entries(SHOWN)
      .filter(([key]) => found[key] !== undefined)
      .map(([key, [label, format = String]]) => [label, format(String(found[key]))]);
  } catch {
    return undefined;
  }
}

/** Decode the type-tagged field value at `at`, and return its text and its end. Throws if it is malformed. */
function parseField(data: Bytes, at: number): [text: string, end: number] {
  const view = new DataView(data.buffer);
  const kind = String.fromCharCode(view.getUint8(at));
  const start = at + 1;
  if (kind === "V") return ["null", start];
  if (kind === "t") return [String(view.getUint8(start) > 0), start + 1];
  if (kind === "l") return [String(view.getBigInt64(start)), start + 8];
  if (kind === "T") return [String(view.getBigUint64(start)), start + 8];
  if (kind === "d") return [String(view.getFloat64(start)), start + 8];
  if (kind === "D") return [String(view.getInt32(start + 1) / 10 ** view.getUint8(start)), start + 5];
  const end = start + 4 + view.getUint32(start);
  if (!"SxAF".includes(kind) || end > data.length) throw new RangeError("The field is malformed.");
  if (kind === "S" || kind === "x") return [JSON.stringify(brief(toBase64(data.subarray(start + 4, end)))), end];
  const items = [];
  for (let next = start + 4; next < end;) {
    const valueAt = kind === "F" ? next + 1 + view.getUint8(next) : next;
    const [text, after] = parseField(data, valueAt);
    items.push(kind === "F" ? `${new TextDecoder().decode(data.subarray(next + 1, valueAt))}: ${text}` : text);
    next = after;
  }
  return [kind === "F" ? `{${items.join(", ")}}` : `[${items.join(", ")}]`, end];
}

const FIELD_TYPES: Record<string, string> = {
  t: "boolean",
  l: "integer",
  T: "timestamp",
  d: "float",
  D: "decimal",
  x: "bytes",
  A: "array",
  F: "table",
};

/** Format the header value that a binding matches. An empty AMQP string and any other type begin with a zero byte. */
export function boundValue(base64: string): string {
  const data = decode(base64);
  if (data[0] === 0 && data.length === 1) return '""';
  const type = data[0] === 0 && FIELD_TYPES[String.fromCharCode(data[1] ?? 0)];
  try {
    return type ? `${parseField(data, 1)[0]} (${type})` : brief(base64);
  } catch {
    return brief(base64);
  }
}
