// Where a record would go, and publishing one to an exchange.

import { useEffect } from "react";
import { Link } from "react-router";
import { call } from "../../api/client";
import { useAnswer } from "../../api/queries";
import type { ExchangeInfo, TraceRouteResponse } from "../../api/schema";
import { Form, Input, TextArea, useFields, useSettled } from "../../parts/Fields";
import { Failure } from "../../parts/Loaded";
import { Part } from "../../parts/Page";
import { type Deed, Question } from "../../parts/Question";
import { parseHeaders } from "../../text/bytes";
import { size } from "../../text/numbers";
import { paths } from "../../text/paths";
import { option, raftmq } from "../../text/shell";
import { newMessageId, useRecordFields } from "../records/RecordFields";

export function Route({ exchange, traced }: { exchange: ExchangeInfo; traced: (route?: TraceRouteResponse) => void }) {
  const [typed, field] = useFields({ routingKey: "", headers: "" });
  const { routingKey, headers } = useSettled(typed);
  const isAsked = Boolean(routingKey || headers);
  const request = { exchange: exchange.name, routingKey, headers: parseHeaders(headers) };
  const { data: route, error } = useAnswer("Exchanges.TraceRoute", request, { every: 0, enabled: isAsked });
  useEffect(() => traced(isAsked ? route : undefined), [route, isAsked, traced]);
  return (
    <Part title="Where would this go?">
      <div className="pair">
        <Input label="Routing key" {...field("routingKey")} />
        <TextArea label="Headers for routing" rows={1} placeholder="name=value" {...field("headers")} />
      </div>
      <Failure error={error} />
      <p className="actions" role="status">
        {isAsked && route && (route.topics.length ? "To" : <span className="warn">Nowhere: nothing fits.</span>)}
        {isAsked &&
          route?.topics.map((topic) => (
            <Link key={topic} to={paths.topic(topic)}>
              {topic}
            </Link>
          ))}
      </p>
      <details>
        <summary>Publish a record this way</summary>
        <Publish exchange={exchange.name} {...typed} />
      </details>
    </Part>
  );
}

function Publish({ exchange, routingKey, headers }: { exchange: string; routingKey: string; headers: string }) {
  const { fields, record, piped, bytes } = useRecordFields();
  const way = { exchange, routingKey, headers: [...parseHeaders(headers), ...(record.headers ?? [])] };
  const prepare = async (): Promise<Deed> => {
    const { topics } = await call("Exchanges.TraceRoute", way);
    if (!topics.length) throw new Error("It would go nowhere: nothing fits.");
    const messageId = newMessageId();
    return {
      summary: `One record of ${size(bytes)} is appended to ${topics.join(", ")}.`,
      details: [],
      losesData: false,
      command: headers ? "" : piped(raftmq("publish", exchange, ...option("--routing-key", routingKey))),
      carryOut: async () => {
        const { results } = await call("Exchanges.Publish", { ...way, records: [record], mandatory: true, messageId });
        const failed = results.find(({ error }) => error);
        if (failed)
          throw new Error(`${failed.topic} did not take it: ${failed.error?.message}. Another try repeats nothing.`);
        return `Published to ${results.map(({ topic }) => topic).join(", ")}.`;
      },
    };
  };
  return (
    <Form>
      {fields}
      <div className="actions">
        <Question name="Publish" about={[way, record]} prepare={prepare} />
      </div>
    </Form>
  );
}
