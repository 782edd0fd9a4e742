// Decodes the AMQP properties that a record keeps in its headers. See docs/reference/message-format.md.

import type { Header } from "../api/schema";
import { decode } from "./bytes";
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
