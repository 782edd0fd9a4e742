// The list of topics, and the form for a new one.

import { useState } from "react";
import { Link, useNavigate } from "react-router";
import { useApi } from "../../api/queries";
import type { TopicActivity } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Filter, Form, Input, useFields } from "../../parts/Fields";
import { Pager, useListing } from "../../parts/Listing";
import { Loaded, PartialNotice } from "../../parts/Loaded";
import { Empty, Page, State } from "../../parts/Page";
import { FormOpener, FormPanel } from "../../parts/Panel";
import { type Edits, FoldedSettings, wordsOf } from "../../parts/Settings";
import { type Column, Table } from "../../parts/Table";
import { declared } from "../../text/names";
import { milliseconds, number, rate, size } from "../../text/numbers";
import { paths } from "../../text/paths";
import { LagTime } from "../groups/Lag";

/** Mark a total as a lower bound, or as unknown, if some partitions did not report. */
function known(topic: TopicActivity, text: string): string {
  if (topic.countedPartitions >= topic.partitions) return text;
  return topic.countedPartitions ? `≥ ${text}` : "?";
}

function Name({ topic }: { topic: TopicActivity }) {
  return (
    <>
      {declared(topic.topic, topic.declaredName) || topic.topic}{" "}
      {topic.leaderless > 0 && <State tone="bad">{topic.leaderless} without a leader</State>}
      {!topic.leaderless && topic.underReplicated > 0 && (
        <State tone="warn">{topic.underReplicated} under-replicated</State>
      )}
    </>
  );
}

const COLUMNS: Column<TopicActivity>[] = [
  { name: "Topic", className: "fill", sort: "topic", cell: (topic) => <Name topic={topic} /> },
  { name: "Partitions", className: "n wide", sort: "partitions", cell: (topic) => number(topic.partitions) },
  { name: "Records", className: "n", sort: "records", cell: (topic) => known(topic, number(topic.records)) },
  { name: "Size", className: "n wide", sort: "stored_bytes", cell: (topic) => known(topic, size(topic.storedBytes)) },
  {
    name: "In/s",
    className: "n",
    sort: "records_in_per_s",
    cell: (topic) => <span title={`${size(topic.bytesInPerS)}/s`}>{known(topic, rate(topic.recordsInPerS))}</span>,
  },
  {
    name: "Out/s",
    className: "n wide",
    sort: "records_out_per_s",
    cell: (topic) => <span title={`${size(topic.bytesOutPerS)}/s`}>{known(topic, rate(topic.recordsOutPerS))}</span>,
  },
  {
    name: "Slowest group",
    className: "cut wide",
    cell: ({ slowestGroup }) => slowestGroup && <Link to={paths.group(slowestGroup)}>{slowestGroup}</Link>,
  },
  {
    name: "Lag time",
    className: "n",
    sort: "lag_time",
    cell: (topic) => <LagTime records={topic.lag} ms={milliseconds(topic.lagTime)} />,
  },
];

export function Topics() {
  const { request, sorted } = useListing("topic");
  const query = useApi("Monitoring.ListTopicActivity", request, { every: 10, keep: true });
  return (
    <Page title="Topics" command="raftmq topic list">
      <div className="toolbar">
        <Filter name="name" label="Filter" resets={["skip"]} />
        <FormOpener>New topic</FormOpener>
      </div>
      <Loaded query={query}>
        {({ topics, total, silentNodeIds }) => (
          <div className="stack">
            <PartialNotice what="node" numbers={silentNodeIds} />
            {total > 0 && (
              <Table
                label="Topics"
                columns={COLUMNS}
                rows={topics}
                sorted={sorted}
                id={(row) => row.topic}
                to={(row) => paths.topic(row.topic)}
              />
            )}
            {!total && request.nameContains && <Empty title="No topic matches the filter" />}
            {!total && !request.nameContains && (
              <Empty title="No topics yet" command={"raftmq topic create orders\necho hello | raftmq produce orders"}>
                A topic is a partitioned log of records. Create one here, or in a terminal:
              </Empty>
            )}
            <Pager total={total} />
          </div>
        )}
      </Loaded>
      <NewTopic />
    </Page>
  );
}

function NewTopic() {
  const navigate = useNavigate();
  const [{ name, partitions, replicas }, field] = useFields({ name: "", partitions: "", replicas: "" });
  const [edits, setEdits] = useState<Edits>({});
  const createTopic = {
    name,
    partitions: Number(partitions),
    replicationFactor: Number(replicas),
    settings: wordsOf(edits),
  };
  return (
    <FormPanel title="New topic">
      <Form>
        <Input label="Name" required {...field("name")} />
        <div className="pair">
          <Input label="Partitions" type="number" min={1} placeholder="default" {...field("partitions")} />
          <Input label="Replication factor" type="number" min={1} placeholder="default" {...field("replicas")} />
        </div>
        <FoldedSettings of={{}} edits={edits} set={setEdits} />
        <div className="actions">
          <PlanButton name="Create" change={{ createTopic }} done={() => navigate(paths.topic(name))} />
        </div>
      </Form>
    </FormPanel>
  );
}
