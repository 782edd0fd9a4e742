// One topic: its records first, then who reads it, its partitions and its settings.

import { useParams } from "react-router";
import { useAnswer } from "../../api/queries";
import type { TopicInfo } from "../../api/schema";
import { useAddress } from "../../parts/address";
import { Loaded } from "../../parts/Loaded";
import { Page, Tabs } from "../../parts/Page";
import { count, milliseconds, size, span } from "../../text/numbers";
import { paths, positionOf } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { Records } from "../records/Records";
import { commandOf, searchOf } from "../records/search";
import { Partitions } from "./Partitions";
import { Readers } from "./Readers";
import { TopicSettings } from "./TopicSettings";

const TABS = { records: "Records", readers: "Readers", partitions: "Partitions", settings: "Settings" };

function kept({ cleanupPolicy, retention, retentionBytes }: TopicInfo): string {
  if (cleanupPolicy === "CLEANUP_POLICY_COMPACT") return "compacted";
  const limits = [
    milliseconds(retention) && span(milliseconds(retention)),
    Number(retentionBytes) && `${size(retentionBytes)} a partition`,
  ];
  const text = limits.some(Boolean) ? `retention ${limits.filter(Boolean).join(", ")}` : "kept for ever";
  return cleanupPolicy === "CLEANUP_POLICY_COMPACT_DELETE" ? `compacted, ${text}` : text;
}

export function TopicPage() {
  const { name = "", tab: given = "" } = useParams();
  const tab = Object.keys(TABS).includes(given) ? given : "records";
  const address = useAddress();
  const query = useAnswer("Admin.DescribeTopic", { name }, { every: tab === "partitions" ? 5 : 20 });
  const activity = useAnswer("Monitoring.ListTopicActivity", { topics: [name] }, { every: 10 }).data?.topics[0];
  const known = query.data?.topic;
  const facts = known && [
    activity?.declaredName && `RabbitMQ's queue ${activity.declaredName}`,
    activity?.countedPartitions === known.partitions.length &&
      `${count(activity.records, "record")} · ${size(activity.storedBytes)}`,
    `${count(known.partitions.length, "partition")} of ${count(known.replicationFactor, "replica")}`,
    kept(known),
  ];
  const command =
    tab === "records"
      ? commandOf(name, searchOf(address.get))
      : raftmq(`topic ${tab === "settings" ? tab : "describe"}`, name);
  return (
    <Page title={name} about={facts?.filter(Boolean).join(" · ")} command={command}>
      <Tabs
        label="Of this topic"
        tabs={Object.entries(TABS).map(([id, text]) => ({
          name: text,
          to: paths.topic(name, id === "records" ? undefined : id),
          isOpen: id === tab,
        }))}
      />
      <Loaded query={query}>
        {({ topic }) =>
          topic && (
            <>
              {tab === "records" && <Records topic={topic} open={positionOf(given)} />}
              {tab === "readers" && <Readers topic={name} />}
              {tab === "partitions" && <Partitions topic={topic} />}
              {tab === "settings" && <TopicSettings topic={topic} />}
            </>
          )
        }
      </Loaded>
    </Page>
  );
}
