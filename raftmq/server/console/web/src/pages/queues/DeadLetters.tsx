// Dead letters by cause, as the node counts them: delivered again, dropped or exported.

import { useMutation } from "@tanstack/react-query";
import { useEffect, useEffectEvent } from "react";
import { call, type Input } from "../../api/client";
import { useAnswer } from "../../api/queries";
import type { DeadLetterCause, LetterFilter, MessagePosition, QueueSubject } from "../../api/schema";
import { useAddress } from "../../parts/address";
import { Filter } from "../../parts/Fields";
import { Failure, LeftOut, Loaded } from "../../parts/Loaded";
import { Time } from "../../parts/Page";
import { Ask } from "../../parts/Question";
import { type Column, Table } from "../../parts/Table";
import { count, number } from "../../text/numbers";
import { exportLines, lineOf } from "../records/exporting";

/** The letters that the address chooses. */
export function useLetterFilter(): Input<LetterFilter> {
  const { get } = useAddress();
  return { reason: get("reason"), error: get("error"), errorContains: get("contains") };
}

async function* wholeLetters(queue: QueueSubject, filter: Input<LetterFilter>) {
  let start: MessagePosition | undefined;
  do {
    const answer = await call("Monitoring.ListMessages", {
      ...queue,
      state: "MESSAGE_STATE_PARKED",
      filter,
      start,
      limit: 500,
    });
    if (answer.silentPartitions.length)
      throw new Error(`No answer from partitions ${answer.silentPartitions.join(", ")}.`);
    yield answer.messages.map(({ partition, message }) => ({
      partition,
      ...lineOf(message),
      reason: message?.reason,
      error: message?.error,
      attempts: message?.attempts,
      parked_at: message?.parkedAt,
    }));
    start = answer.next;
  } while (start);
}

const idOf = ({ reason, error }: Input<LetterFilter>) => JSON.stringify([reason, error]);
const AT_FIRST = 6;
const MANY = 20_000;

export function DeadLetters({ queue, count: parked }: { queue: QueueSubject; count: number }) {
  const address = useAddress();
  const filter = useLetterFilter();
  // A chosen cause leaves the others in view. Counting goes through all letters: many are counted seldom.
  const counted = { ...queue, filter: filter.error === undefined ? filter : {} };
  const query = useAnswer("Monitoring.CountDeadLetters", counted, { every: parked > MANY ? 60 : 15, keep: true });
  const recount = useEffectEvent(() => parked <= MANY && query.refetch({ cancelRefetch: false }));
  // biome-ignore lint/correctness/useExhaustiveDependencies: the causes add up to the number in the tab
  useEffect(() => void recount(), [parked]);
  const saving = useMutation({
    mutationFn: () => exportLines(`${queue.topic}-${queue.group}-dead-letters.jsonl`, wholeLetters(queue, filter)),
  });
  const choose = (cause?: DeadLetterCause) =>
    address.set({ reason: cause?.reason, error: cause?.error, contains: undefined, from: undefined });
  const columns: Column<DeadLetterCause>[] = [
    { name: "Reason", look: "cut", cell: (cause) => cause.reason || "–", sort: (cause) => cause.reason },
    {
      name: "Last error",
      look: "fill",
      cell: ({ error }) => <span title={error}>{error || "–"}</span>,
      sort: (cause) => cause.error,
    },
    { name: "Messages", look: "n", cell: (cause) => number(cause.count), sort: (cause) => Number(cause.count) },
    { name: "Attempts", look: "n wider", cell: (cause) => number(cause.attempts) },
    { name: "First", look: "wider", cell: (cause) => <Time at={cause.firstParked} /> },
    {
      name: "Last",
      look: "wide",
      cell: (cause) => <Time at={cause.lastParked} />,
      sort: (cause) => cause.lastParked ?? "",
    },
    {
      name: "Cause",
      cell: (cause) => (
        <button
          type="button"
          aria-pressed={idOf(cause) === idOf(filter)}
          onClick={() => choose(idOf(cause) === idOf(filter) ? undefined : cause)}
        >
          Choose
        </button>
      ),
    },
  ];
  const isAll = address.get("causes") !== undefined;
  return (
    <section className="stack">
      <h2 className="unseen">Dead letters</h2>
      <Loaded query={query}>
        {({ causes, total, others, silentPartitions }) => {
          const chosen =
            filter.error === undefined ? total : (causes.find((cause) => idOf(cause) === idOf(filter))?.count ?? 0);
          return (
            <div className="stack">
              <LeftOut what="partition" numbers={silentPartitions} />
              {causes.length > 0 && (
                <Table
                  label="By cause"
                  columns={columns}
                  rows={isAll ? causes : causes.slice(0, AT_FIRST)}
                  id={idOf}
                  open={idOf(filter)}
                />
              )}
              {!isAll && causes.length > AT_FIRST && (
                <button type="button" className="link" onClick={() => address.set({ causes: "all" })}>
                  Show {count(causes.length - AT_FIRST, "more cause")}
                </button>
              )}
              {Number(others) > 0 && <p className="soft">Of rarer causes: {count(others, "more dead letter")}.</p>}
              <div className="toolbar">
                <Filter name="reason" label="Reason" resets={["error", "from"]} />
                <Filter name="contains" label="Last error contains" resets={["error", "from"]} />
                <b className="push chosen">
                  {Object.values(filter).some((part) => part !== undefined)
                    ? `${number(chosen)} chosen`
                    : `All ${number(chosen)}`}
                </b>
                <Ask name="Deliver again" change={{ redrive: { ...queue, filter } }} />
                <Ask name="Drop" change={{ drop: { ...queue, filter } }} />
                <button type="button" disabled={saving.isPending} onClick={() => saving.mutate()}>
                  Export
                </button>
              </div>
              <Failure error={saving.error} />
            </div>
          );
        }}
      </Loaded>
    </section>
  );
}
