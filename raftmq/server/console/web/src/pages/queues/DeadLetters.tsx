// Dead letters grouped by cause, with buttons to redrive, drop or export them.

import { useMutation } from "@tanstack/react-query";
import { Fragment, useEffect, useEffectEvent } from "react";
import { call, type Input } from "../../api/client";
import { useApi } from "../../api/queries";
import type { DeadLetterCause, LetterFilter, MessagePosition, QueueSubject } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Filter } from "../../parts/Fields";
import { Failure, Loaded, PartialNotice } from "../../parts/Loaded";
import { Time } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { useUrl } from "../../parts/url";
import { count, number } from "../../text/numbers";
import { exportLines, lineOf } from "../records/exporting";

/** Return the filter that the URL specifies. */
export function useLetterFilter(): Input<LetterFilter> {
  const { get } = useUrl();
  return { reason: get("reason"), error: get("error"), errorContains: get("contains") };
}

async function* allDeadLetters(queue: QueueSubject, filter: Input<LetterFilter>) {
  let start: MessagePosition | undefined;
  do {
    const response = await call("Monitoring.ListMessages", {
      ...queue,
      state: "MESSAGE_STATE_PARKED",
      filter,
      start,
      limit: 500,
    });
    if (response.silentPartitions.length)
      throw new Error(`No response from partitions ${response.silentPartitions.join(", ")}.`);
    yield response.messages.map(({ partition, message }) => ({
      ...lineOf(partition, message),
      reason: message?.reason,
      error: message?.error,
      attempts: message?.attempts,
      parked_at: message?.parkedAt,
    }));
    start = response.next;
  } while (start);
}

/** Let a reason such as TOO_MANY_FAILURES wrap after an underscore, instead of within a word. */
const breakable = (reason: string) =>
  reason.split(/(?<=_)/).map((word, place) => (
    // biome-ignore lint/suspicious/noArrayIndexKey: words may repeat
    <Fragment key={place}>
      {word}
      <wbr />
    </Fragment>
  ));

const idOf = ({ reason, error }: Input<LetterFilter>) => JSON.stringify([reason, error]);
const INITIAL_ROWS = 6;
const MANY = 20_000;

export function DeadLetters({ queue, count: parked }: { queue: QueueSubject; count: number }) {
  const url = useUrl();
  const filter = useLetterFilter();
  // The other causes stay visible while one is selected. Counting scans all dead letters, so large sets are polled rarely.
  const counted = { ...queue, filter: filter.error === undefined ? filter : {} };
  const query = useApi("Monitoring.CountDeadLetters", counted, { every: parked > MANY ? 60 : 15, keep: true });
  const recount = useEffectEvent(() => parked <= MANY && query.refetch({ cancelRefetch: false }));
  // biome-ignore lint/correctness/useExhaustiveDependencies: keep the counts consistent with the tab's total
  useEffect(() => void recount(), [parked]);
  const saving = useMutation({
    mutationFn: () => exportLines(`${queue.topic}-${queue.group}-dead-letters.jsonl`, allDeadLetters(queue, filter)),
  });
  const choose = (cause?: DeadLetterCause) =>
    url.set({ reason: cause?.reason, error: cause?.error, contains: undefined, from: undefined });
  const columns: Column<DeadLetterCause>[] = [
    {
      name: "Reason",
      className: "cut",
      cell: ({ reason }) => <span title={reason}>{breakable(reason || "–")}</span>,
      sort: (cause) => cause.reason,
    },
    {
      name: "Last error",
      className: "fill",
      cell: ({ error }) => <span title={error}>{error || "–"}</span>,
      sort: (cause) => cause.error,
    },
    { name: "Messages", className: "n", cell: (cause) => number(cause.count), sort: (cause) => Number(cause.count) },
    { name: "Attempts", className: "n wider", cell: (cause) => number(cause.attempts) },
    { name: "First", className: "wider", cell: (cause) => <Time at={cause.firstParked} /> },
    {
      name: "Last",
      className: "wide",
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
          Select
        </button>
      ),
    },
  ];
  const isAll = url.get("causes") !== undefined;
  return (
    <section className="stack">
      <h2 className="visually-hidden">Dead letters</h2>
      <Loaded query={query}>
        {({ causes, total, others, silentPartitions }) => {
          const chosen =
            filter.error === undefined ? total : (causes.find((cause) => idOf(cause) === idOf(filter))?.count ?? 0);
          return (
            <div className="stack">
              <PartialNotice what="partition" numbers={silentPartitions} />
              {causes.length > 0 && (
                <Table
                  label="By cause"
                  columns={columns}
                  rows={isAll ? causes : causes.slice(0, INITIAL_ROWS)}
                  id={idOf}
                  open={idOf(filter)}
                />
              )}
              {!isAll && causes.length > INITIAL_ROWS && (
                <button type="button" className="link" onClick={() => url.set({ causes: "all" })}>
                  Show {count(causes.length - INITIAL_ROWS, "more cause")}
                </button>
              )}
              {Number(others) > 0 && (
                <p className="soft">Not listed: {count(others, "dead letter")} with rarer causes.</p>
              )}
              <div className="toolbar">
                <Filter name="reason" label="Reason" resets={["error", "from"]} />
                <Filter name="contains" label="Last error contains" resets={["error", "from"]} />
                <b className="push chosen">
                  {Object.values(filter).some((part) => part !== undefined)
                    ? `${number(chosen)} selected`
                    : `All ${number(chosen)}`}
                </b>
                <PlanButton name="Redrive" change={{ redrive: { ...queue, filter } }} />
                <PlanButton name="Drop" change={{ drop: { ...queue, filter } }} />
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
