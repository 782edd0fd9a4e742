// Tests where an exchange would route a record, and publishes one.

import { useEffect } from "react";
import { Link } from "react-router";
import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import type { ExchangeInfo, TraceRouteResponse } from "../../api/schema";
import { type Action, ConfirmButton } from "../../parts/Confirmation";
import { Form, HeadersInput, Input, useDebounced, useFields } from "../../parts/Fields";
import { Failure } from "../../parts/Loaded";
import { Section } from "../../parts/Page";
import { encode, headersError, parseHeaders } from "../../text/bytes";
import { unescaped } from "../../text/names";
import { size } from "../../text/numbers";
import { paths } from "../../text/paths";
import { option, raftmq } from "../../text/shell";
import { headerOptions, newMessageId, useRecordFields } from "../records/RecordFields";

const ROUTING_KEY = "raftmq-routing-key";

export function Route({ exchange, traced }: { exchange: ExchangeInfo; traced: (route?: TraceRouteResponse) => void }) {
  const [typed, field] = useFields({ routingKey: "", headers: "" });
  const { routingKey, headers } = useDebounced(typed);
  const isAsked = Boolean(routingKey || headers) && !headersError(headers);
  const request = { exchange: exchange.name, routingKey, headers: parseHeaders(headers) };
  const { data: route, error } = useApi("Exchanges.TraceRoute", request, { every: 0, enabled: isAsked });
  useEffect(() => traced(isAsked ? route : undefined), [route, isAsked, traced]);
  return (
    <Section title="Test a route">
      <div className="pair">
        <Input label="Routing key" {...field("routingKey")} />
        <HeadersInput label="Headers for routing" rows={1} {...field("headers")} />
      </div>
      <Failure error={error} />
      <p className="actions" role="status">
        {isAsked && route && (route.topics.length ? "Routed to" : <span className="warn">No binding matches.</span>)}
        {isAsked &&
          route?.topics.map((topic) => (
            <Link key={topic} to={paths.topic(topic)}>
              {unescaped(topic)}
            </Link>
          ))}
      </p>
      <details>
        <summary>Publish a record with this route</summary>
        <Publish exchange={exchange.name} {...typed} />
      </details>
    </Section>
  );
}

function Publish({ exchange, routingKey, headers }: { exchange: string; routingKey: string; headers: string }) {
  const { fields, record: typed, piped, bytes } = useRecordFields();
  const routing = { exchange, routingKey, headers: [...parseHeaders(headers), ...(typed.headers ?? [])] };
  // As with "raftmq publish", the record keeps all headers and the routing key. The node adds neither.
  const keyHeaders = routingKey ? [{ name: ROUTING_KEY, value: encode(routingKey) }] : [];
  const record = { ...typed, headers: [...routing.headers, ...keyHeaders] };
  const prepare = async (): Promise<Action> => {
    if (headersError(headers)) throw new Error(headersError(headers));
    const { topics } = await call("Exchanges.TraceRoute", routing);
    if (!topics.length) throw new Error("The record cannot be routed, because no binding matches.");
    const messageId = newMessageId();
    return {
      summary: `One record of ${size(bytes)} will be appended to ${topics.map(unescaped).join(", ")}.`,
      details: [],
      losesData: false,
      command: piped(raftmq("publish", exchange, ...option("--routing-key", routingKey), ...headerOptions(headers))),
      run: async () => {
        const { results } = await call("Exchanges.Publish", {
          ...routing,
          records: [record],
          mandatory: true,
          messageId,
        });
        const failed = results.find(({ error }) => error);
        if (failed)
          throw new Error(
            `${unescaped(failed.topic)} rejected the record: ${failed.error?.message}. A retry creates no duplicates.`,
          );
        return `Published to ${results.map(({ topic }) => unescaped(topic)).join(", ")}.`;
      },
    };
  };
  return (
    <Form>
      {fields}
      <div className="actions">
        <ConfirmButton name="Publish" about={[routing, record]} prepare={prepare} />
      </div>
    </Form>
  );
}
