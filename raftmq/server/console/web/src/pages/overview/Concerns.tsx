// What needs somebody: each a link to its cause, with the button that mends it.

import { useState } from "react";
import { Link } from "react-router";
import type { Concern } from "../../api/schema";
import { Ask, type Change } from "../../parts/Question";
import { milliseconds, number, span } from "../../text/numbers";
import { paths } from "../../text/paths";

const AT_FIRST = 8;

function causeOf({ partition, group, queue, nodeId, transaction, topic }: Concern): string {
  if (partition) return paths.partition(partition.topic, partition.partition);
  if (queue) return paths.queue(queue.topic, queue.group);
  if (group) return paths.group(group);
  if (topic) return paths.topic(topic, "readers");
  if (nodeId) return paths.node(nodeId);
  return transaction ? "/transactions" : "/nodes/all";
}

function remedyOf({ remedy, queue, transaction }: Concern): [string, Change] | undefined {
  switch (remedy) {
    case "REMEDY_RESUME":
      return ["Resume", { alterQueueGroup: { ...queue, settings: ["paused=false"] } }];
    case "REMEDY_CLOSE_BREAKER":
      return ["Close breaker", { closeBreaker: queue }];
    case "REMEDY_REDRIVE":
      return ["Deliver again", { redrive: queue }];
    case "REMEDY_ABORT_TRANSACTION":
      return ["Abort", { abortTransaction: { id: transaction } }];
    default:
      return undefined;
  }
}

/** The same while its numbers change, so that an open question stays. */
const idOf = (concern: Concern) =>
  `${causeOf(concern)} ${concern.transaction} ${concern.remedy} ${remedyOf(concern) ? "" : concern.title}`;

export function Concerns({ concerns, total }: { concerns: Concern[]; total: number }) {
  const [isAll, setAll] = useState(false);
  const shown = isAll ? concerns : concerns.slice(0, AT_FIRST);
  return (
    <div className="stack">
      <ul className="concerns" aria-label="What needs somebody">
        {shown.map((concern) => (
          <Line key={idOf(concern)} concern={concern} />
        ))}
      </ul>
      {shown.length < concerns.length && (
        <button type="button" className="link" onClick={() => setAll(true)}>
          Show {number(concerns.length - shown.length)} more
        </button>
      )}
      {isAll && total > concerns.length && (
        <p className="soft">{number(total - concerns.length)} lesser ones are left out.</p>
      )}
    </div>
  );
}

function Line({ concern }: { concern: Concern }) {
  const remedy = remedyOf(concern);
  const isUrgent = concern.urgency === "URGENCY_NOW";
  return (
    <li className="actions">
      <span className={isUrgent ? "mark now" : "mark soon"} role="img" aria-label={isUrgent ? "Urgent" : "Soon"} />
      <div className="what">
        <Link to={causeOf(concern)}>{concern.title}</Link>
        <p className="soft">{concern.detail}</p>
      </div>
      {concern.lasting && <span className="soft">for {span(milliseconds(concern.lasting))}</span>}
      {remedy ? (
        <Ask name={remedy[0]} change={remedy[1]} />
      ) : (
        <Link className="button" to={causeOf(concern)} tabIndex={-1}>
          See why
        </Link>
      )}
    </li>
  );
}
