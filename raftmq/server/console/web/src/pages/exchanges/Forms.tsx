// The forms for a new exchange and a new binding.

import { useNavigate } from "react-router";
import type { ExchangeInfo, ExchangeKind, HeaderMatch } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Form, HeadersInput, Input, Select, useFields } from "../../parts/Fields";
import { parseHeaders } from "../../text/bytes";
import { unescaped } from "../../text/names";
import { paths } from "../../text/paths";
import { TopicInput } from "../topics/TopicInput";
import { kindOf } from "./bindings";

const choiceOf = (name: string): [string, string] => [name, unescaped(name)];

export function NewExchange({ exchanges }: { exchanges: ExchangeInfo[] }) {
  const navigate = useNavigate();
  const [{ name, kind, alternateExchange }, field] = useFields({ name: "", kind: "topic", alternateExchange: "" });
  const declareExchange = {
    name,
    kind: `EXCHANGE_KIND_${kind.toUpperCase().replace(" ", "_")}` as ExchangeKind,
    alternateExchange,
  };
  return (
    <Form>
      <Input label="Name" required {...field("name")} />
      <div className="pair">
        <Select label="Type" choices={["topic", "direct", "fanout", "headers", "consistent hash"]} {...field("kind")} />
        <Select
          label="Alternate exchange"
          choices={[["", "none"], ...exchanges.map(({ name }) => choiceOf(name))]}
          {...field("alternateExchange")}
        />
      </div>
      <div className="actions">
        <PlanButton name="Declare" change={{ declareExchange }} done={() => navigate(paths.exchange(name))} />
      </div>
    </Form>
  );
}

export function NewBinding({ exchanges, from }: { exchanges: ExchangeInfo[]; from: ExchangeInfo }) {
  const [values, field] = useFields({
    to: "topic",
    topic: "",
    exchange: "",
    routingKey: "",
    headers: "",
    match: "all",
  });
  const others = exchanges.map(({ name }) => name).filter((name) => name !== from.name);
  const kind = kindOf(from);
  const binding = {
    ...(values.to === "topic" ? { topic: values.topic } : { exchange: values.exchange || others[0] }),
    ...(kind === "headers"
      ? { headers: parseHeaders(values.headers), match: `HEADER_MATCH_${values.match.toUpperCase()}` as HeaderMatch }
      : { routingKey: values.routingKey }),
  };
  return (
    <Form>
      <h2>New binding from {unescaped(from.name)}</h2>
      <div className="pair">
        <Select label="Destination type" choices={others.length ? ["topic", "exchange"] : ["topic"]} {...field("to")} />
        {values.to === "topic" ? (
          <TopicInput label="Destination" {...field("topic")} />
        ) : (
          <Select label="Destination" choices={others.map(choiceOf)} {...field("exchange")} />
        )}
      </div>
      {(kind === "topic" || kind === "direct") && (
        <Input label="Binding key" placeholder={kind === "topic" ? "order.*" : ""} {...field("routingKey")} />
      )}
      {kind === "consistent hash" && <Input label="Weight" placeholder="1" {...field("routingKey")} />}
      {kind === "headers" && (
        <>
          <HeadersInput label="Headers to match" rows={2} {...field("headers")} />
          <Select label="Match" choices={["all", "any"]} {...field("match")} />
        </>
      )}
      <div className="actions">
        <PlanButton name="Bind" change={{ bind: { exchange: from.name, binding } }} />
      </div>
    </Form>
  );
}
