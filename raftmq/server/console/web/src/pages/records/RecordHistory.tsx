// The history of a record: its append, deliveries, failures and acknowledgements.

import { Link } from "react-router";
import { useApi } from "../../api/queries";
import type { RecordEvent } from "../../api/schema";
import { Loaded } from "../../parts/Loaded";
import { Time } from "../../parts/Page";
import { word } from "../../text/numbers";
import { type Position, paths } from "../../text/paths";

const TONES: Record<string, string> = {
  read: "good",
  acknowledged: "good",
  failed: "bad",
  parked: "bad",
  cancelled: "warn",
};
const WORDS: Record<string, string> = { parked: "dead-lettered", state: "current state" };

function Event({ topic, event }: { topic: string; event: RecordEvent }) {
  const { group, worker, detail, dropped, timeIsUnknown } = event;
  const kind = word(event.kind, "RECORD_EVENT_KIND_");
  return (
    <li className={`is-${TONES[kind] ?? "plain"}`}>
      <p>
        {group && (
          <>
            <Link to={kind === "read" ? paths.group(group) : paths.queue(topic, group)}>{group}</Link>:{" "}
          </>
        )}
        {dropped ? detail : (WORDS[kind] ?? kind)}
        {worker && ` ${kind === "delivered" ? "to" : "by"} ${worker}`}
        {detail && !dropped && <small>{detail}</small>}
      </p>
      {!timeIsUnknown && kind !== "state" && <Time at={event.time} precise />}
    </li>
  );
}

export function RecordHistory({ topic, position }: { topic: string; position: Position }) {
  return (
    <div className="stack">
      <h3>History</h3>
      <Loaded query={useApi("Monitoring.TraceRecord", { topic, ...position }, { every: 0 })}>
        {({ events, incompleteAfter }) => (
          <>
            <ol className="history">
              {events.map((event, place) => (
                // biome-ignore lint/suspicious/noArrayIndexKey: events have no id
                <Event key={place} topic={topic} event={event} />
              ))}
            </ol>
            {incompleteAfter && (
              <p className="note">
                The search limit was reached, so deliveries after <Time at={incompleteAfter} /> are not shown.
              </p>
            )}
          </>
        )}
      </Loaded>
    </div>
  );
}
