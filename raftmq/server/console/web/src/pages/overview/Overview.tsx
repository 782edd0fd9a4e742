// The start page: alerts, nodes and the charts of the last hour.

import { useApi } from "../../api/queries";
import { Loaded } from "../../parts/Loaded";
import { Page, Section } from "../../parts/Page";
import { count } from "../../text/numbers";
import { Alerts } from "./Alerts";
import { LastHour } from "./LastHour";
import { Nodes } from "./Nodes";

export function Overview() {
  const alerts = useApi("Monitoring.ListConcerns", {}, { every: 6 });
  const past = useApi("Monitoring.GetHistory", {}, { every: 20 });
  const known = alerts.data;
  const isUnreachable = (node: number) => past.data?.usages.every((usage) => usage.nodeId !== node);
  const heading = known?.total ? count(known.total, "alert") : <span className="all-well good">No alerts</span>;
  return (
    <Page
      title="Overview"
      heading={known && !alerts.error ? heading : undefined}
      about={
        known &&
        [
          count(known.nodes.length, "node"),
          count(known.topics, "topic"),
          count(known.partitions, "partition") +
            (known.internalPartitions ? ` and ${count(known.internalPartitions, "internal partition")}` : ""),
        ].join(" · ")
      }
      command="raftmq cluster status"
    >
      <Loaded query={alerts}>
        {({ concerns, total, nodes, notices }) => (
          <>
            {total > 0 && <Alerts concerns={concerns} total={total} />}
            <Section title="Nodes">
              <Nodes nodes={nodes} usages={past.data?.usages ?? []} />
            </Section>
            <LastHour
              history={past.data?.history}
              unreachable={nodes.map((node) => node.nodeId).filter(isUnreachable)}
            />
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
