// The page of a topic: its records, consumers, partitions and settings.

import { useParams } from "react-router";
import { useApi } from "../../api/queries";
import type { TopicInfo } from "../../api/schema";
import { Loaded } from "../../parts/Loaded";
import { Page, Tabs } from "../../parts/Page";
import { useUrl } from "../../parts/url";
import { escaped, unescaped } from "../../text/names";
import { count, milliseconds, size, span } from "../../text/numbers";
import { paths, positionOf } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { Records } from "../records/Records";
import { commandOf, searchOf } from "../records/search";
import { Partitions } from "./Partitions";
import { TopicConsumers } from "./TopicConsumers";
import { TopicMirror } from "./TopicMirror";
import { TopicSettings } from "./TopicSettings";

const TABS = {
  records: "Records",
  readers: "Consumers",
  partitions: "Partitions",
  settings: "Settings",
  mirror: "Mirror",
};

function retentionOf({ cleanupPolicy, retention, retentionBytes }: TopicInfo): string {
  if (cleanupPolicy === "CLEANUP_POLICY_COMPACT") return "compacted";
  const limits = [
    milliseconds(retention) && span(milliseconds(retention)),
    Number(retentionBytes) && `${size(retentionBytes)} per partition`,
  ];
  const text = limits.some(Boolean) ? `retention ${limits.filter(Boolean).join(", ")}` : "unlimited retention";
  return cleanupPolicy === "CLEANUP_POLICY_COMPACT_DELETE" ? `compacted, ${text}` : text;
}

export function TopicPage() {
  const { name: written = "", tab: given = "" } = useParams();
  const name = escaped(written);
  const tab = Object.keys(TABS).includes(given) ? given : "records";
  const url = useUrl();
  const query = useApi("Admin.DescribeTopic", { name }, { every: tab === "partitions" ? 5 : 20 });
  const activity = useApi("Monitoring.ListTopicActivity", { topics: [name] }, { every: 10 }).data?.topics[0];
  const known = query.data?.topic;
  const facts = known && [
    activity?.declaredName && `AMQP ${activity.isStream ? "stream" : "queue"} ${activity.declaredName}`,
    activity?.countedPartitions === known.partitions.length &&
      `${count(activity.records, "record")} · ${size(activity.storedBytes)}`,
    activity?.countedPartitions === known.partitions.length &&
      (known.tiered || Number(activity.remoteBytes) > 0) &&
      `${size(activity.remoteBytes)} in the object store`,
    `${count(known.partitions.length, "partition")} · replication factor ${known.replicationFactor}`,
    retentionOf(known),
    known.mirrorSource && "read-only mirror",
  ];
  const command =
    tab === "records"
      ? commandOf(name, searchOf(url.get))
      : raftmq(tab === "mirror" ? "mirror status" : `topic ${tab === "settings" ? tab : "describe"}`, name);
  const tabs = Object.entries(TABS).filter(([id]) => id !== "mirror" || id === tab || known?.mirrorSource);
  return (
    <Page title={unescaped(name)} about={facts?.filter(Boolean).join(" · ")} command={command}>
      <Tabs
        label="Topic sections"
        tabs={tabs.map(([id, text]) => ({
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
              {tab === "readers" && <TopicConsumers topic={name} />}
              {tab === "partitions" && <Partitions topic={topic} />}
              {tab === "settings" && <TopicSettings topic={topic} />}
              {tab === "mirror" && <TopicMirror topic={name} />}
            </>
          )
        }
      </Loaded>
    </Page>
  );
}
