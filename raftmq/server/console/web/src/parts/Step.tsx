// A suggested step of a diagnosis: its command, and a link or button if the console can do the same.

import { Link } from "react-router";
import type { NextStep } from "../api/schema";
import { paths } from "../text/paths";
import { split } from "../text/shell";
import { type Change, PlanButton } from "./Confirmation";

type Equivalent = string | [name: string, change: Change] | undefined;

/** Return the page or the change that is equivalent to a raftmq command. */
function equivalentOf(command: string): Equivalent {
  const [program, noun, verb = "", first = "", second = "", ...rest] = split(command);
  if (program !== "raftmq") return undefined;
  if (noun === "consume") return first === "-p" ? paths.record(verb, second, rest[1] ?? "0") : undefined;
  const queue = { topic: first, group: second };
  const equivalents: Record<string, Equivalent> = {
    "explain node": paths.node(first),
    "explain partition": paths.partition(first, Number(second)),
    "explain operation": "/operations",
    "cluster status": "/",
    "cluster operations":
      first === "cancel" ? ["Cancel operation", { cancelOperation: { operationId: second } }] : "/operations",
    "cluster transfer-leader": paths.partition(first, Number(rest[0])),
    "cluster drain": ["Drain", { drainNode: { nodeId: Number(first) } }],
    "cluster add-node": second ? undefined : ["Return to service", { addNode: { nodeId: Number(first) } }],
    "cluster balance": ["Rebalance", { balance: {} }],
    "topic list": "/topics?sort=-stored_bytes",
    "topic settings": paths.topic(first, "settings"),
    "exchange list": "/exchanges",
    "connection list": `${paths.queue(second, rest[1] ?? "")}/consumers`,
    "group describe": paths.group(first),
    "queue peek": `${paths.queue(first, second)}?state=${rest[1] ?? "parked"}`,
    "queue redrive": ["Redrive", { redrive: queue }],
    "queue move-back": ["Move back", { moveBack: { ...queue, allowDuplicates: true } }],
    "transaction describe": "/transactions",
    "transaction abort": ["Abort", { abortTransaction: { id: first } }],
  };
  return equivalents[`${noun} ${verb}`];
}

export function Step({ step }: { step: NextStep }) {
  const equivalent = equivalentOf(step.command);
  const text = step.text.charAt(0).toUpperCase() + step.text.slice(1);
  return (
    <div className="actions step">
      {equivalent === undefined && <span>{text}</span>}
      {typeof equivalent === "string" && <Link to={equivalent}>{text}</Link>}
      {Array.isArray(equivalent) && (
        <PlanButton name={equivalent[0]} label={text} className="link" change={equivalent[1]} />
      )}
      {step.command && <code className={equivalent ? "soft wide" : "soft"}>{step.command}</code>}
    </div>
  );
}
