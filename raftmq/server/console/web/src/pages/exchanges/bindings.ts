// Formats exchanges and bindings.

import type { Binding, ExchangeInfo } from "../../api/schema";
import { brief } from "../../text/bytes";
import { word } from "../../text/numbers";

export const kindOf = (exchange: ExchangeInfo) => word(exchange.kind, "EXCHANGE_KIND_");

/** Describe what a binding matches. An empty string means every record. */
export function conditionOf({ routingKey, headers, match }: Binding): string {
  const each = headers.map(({ name, value }) => (value ? `${name}=${brief(value)}` : `has ${name}`));
  return routingKey || each.join(match === "HEADER_MATCH_ANY" ? " or " : " and ");
}
