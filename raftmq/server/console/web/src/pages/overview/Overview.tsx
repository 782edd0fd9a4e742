// The first page: what needs somebody, the nodes, and the last hour.

import { useAnswer } from "../../api/queries";
import { Loaded } from "../../parts/Loaded";
import { Page, Part } from "../../parts/Page";
import { count, number } from "../../text/numbers";
import { Concerns } from "./Concerns";
import { LastHour } from "./LastHour";
import { Nodes } from "./Nodes";

export function Overview() {
  const needs = useAnswer("Monitoring.ListConcerns", {}, { every: 6 });
  const past = useAnswer("Monitoring.GetHistory", {}, { every: 20 });
  const known = needs.data;
  const isUnheard = (node: number) => past.data?.usages.every((usage) => usage.nodeId !== node);
  const heading = known?.total ? (
    `${number(known.total)} ${known.total === 1 ? "thing needs" : "things need"} somebody`
  ) : (
    <span className="all-well good">Nothing needs anybody</span>
  );
  return (
    <Page
      title="Overview"
      heading={known && !needs.error ? heading : undefined}
      about={
        known &&
        [count(known.nodes.length, "node"), count(known.topics, "topic"), count(known.partitions, "partition")].join(
          " · ",
        )
      }
      command="raftmq cluster status"
    >
      <Loaded query={needs}>
        {({ concerns, total, nodes, notices }) => (
          <>
            {total > 0 && <Concerns concerns={concerns} total={total} />}
            <Part title="Nodes">
              <Nodes nodes={nodes} usages={past.data?.usages ?? []} />
            </Part>
            <LastHour history={past.data?.history} silent={nodes.map((node) => node.nodeId).filter(isUnheard)} />
            {notices.map((notice) => (
              <p key={notice} className="soft sentence notice">
                {notice}
              </p>
            ))}
          </>
        )}
      </Loaded>
    </Page>
  );
}
