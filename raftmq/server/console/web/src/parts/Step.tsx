// A next step of an explanation: a link or a button where the console can take it, and its command beside that.

import { Link } from "react-router";
import type { NextStep } from "../api/schema";
import { paths } from "../text/paths";
import { split } from "../text/shell";
import { Ask, type Change } from "./Question";

type Way = string | [name: string, change: Change] | undefined;

/** What does the same as a command of raftmq: the address of a page, or a change. */
function wayOf(command: string): Way {
  const [program, noun, verb = "", first = "", second = "", ...rest] = split(command);
  if (program !== "raftmq") return undefined;
  if (noun === "consume") return first === "-p" ? paths.record(verb, second, rest[1] ?? "0") : undefined;
  const queue = { topic: first, group: second };
  const ways: Record<string, Way> = {
    "explain node": paths.node(first),
    "explain partition": paths.partition(first, Number(second)),
    "explain operation": "/operations",
    "cluster status": "/",
    "cluster operations": "/operations",
    "cluster transfer-leader": paths.partition(first, Number(rest[0])),
    "cluster drain": ["Drain", { drainNode: { nodeId: Number(first) } }],
    "cluster add-node": second ? undefined : ["Take back", { addNode: { nodeId: Number(first) } }],
    "cluster balance": ["Balance", { balance: {} }],
    "topic alter": first === "TOPIC" ? "/topics?sort=-stored_bytes" : paths.topic(first, "settings"),
    "group describe": paths.group(first),
    "group delete": ["Delete", { deleteConsumerGroup: { group: first } }],
    "queue peek": `${paths.queue(first, second)}?state=${rest[1] ?? "parked"}`,
    "queue redrive": ["Deliver again", { redrive: queue }],
    "queue resume": ["Close breaker", { closeBreaker: queue }],
    "queue set": ["Resume", { alterQueueGroup: { ...queue, settings: rest } }],
    "transaction describe": "/transactions",
    "transaction abort": ["Abort", { abortTransaction: { id: first } }],
  };
  return ways[`${noun} ${verb}`];
}

export function Step({ step }: { step: NextStep }) {
  const way = wayOf(step.command);
  const text = step.text.charAt(0).toUpperCase() + step.text.slice(1);
  return (
    <div className="actions step">
      {way === undefined && <span>{text}</span>}
      {typeof way === "string" && <Link to={way}>{text}</Link>}
      {Array.isArray(way) && <Ask name={way[0]} label={text} look="link" change={way[1]} />}
      {step.command && <code className={way ? "soft wide" : "soft"}>{step.command}</code>}
    </div>
  );
}
