// Formats exchanges and bindings.

import type { Binding, ExchangeInfo } from "../../api/schema";
import { boundValue } from "../../text/amqp";
import { word } from "../../text/numbers";

export const kindOf = (exchange: ExchangeInfo) => word(exchange.kind, "EXCHANGE_KIND_");

/** Describe what a binding matches. An empty string means every record. */
export function conditionOf({ routingKey, headers, match }: Binding): string {
  const each = headers.map(({ name, value }) => (value ? `${name}=${boundValue(value)}` : `has ${name}`));
  return routingKey || each.join(match === "HEADER_MATCH_ANY" ? " or " : " and ");
}
