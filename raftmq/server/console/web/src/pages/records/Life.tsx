// What became of a record.

import { Link } from "react-router";
import { useAnswer } from "../../api/queries";
import type { RecordEvent } from "../../api/schema";
import { Loaded } from "../../parts/Loaded";
import { Time } from "../../parts/Page";
import { word } from "../../text/numbers";
import { type Position, paths } from "../../text/paths";

const MOODS: Record<string, string> = {
  read: "good",
  acknowledged: "good",
  failed: "bad",
  parked: "bad",
  cancelled: "warn",
};
const WORDS: Record<string, string> = { parked: "dead-lettered", redriven: "delivered again", state: "now" };

function Event({ topic, event }: { topic: string; event: RecordEvent }) {
  const { group, worker, detail, dropped, timeIsUnknown } = event;
  const kind = word(event.kind, "RECORD_EVENT_KIND_");
  return (
    <li className={`is-${MOODS[kind] ?? "plain"}`}>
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

export function Life({ topic, position }: { topic: string; position: Position }) {
  return (
    <div className="stack">
      <h3>What became of it</h3>
      <Loaded query={useAnswer("Monitoring.TraceRecord", { topic, ...position }, { every: 0 })}>
        {({ events, incompleteAfter }) => (
          <>
            <ol className="life">
              {events.map((event, place) => (
                // biome-ignore lint/suspicious/noArrayIndexKey: events have nothing else to be told apart by
                <Event key={place} topic={topic} event={event} />
              ))}
            </ol>
            {incompleteAfter && (
              <p className="note">
                There was too much to look through: deliveries after <Time at={incompleteAfter} /> are missing.
              </p>
            )}
          </>
        )}
      </Loaded>
    </div>
  );
}
