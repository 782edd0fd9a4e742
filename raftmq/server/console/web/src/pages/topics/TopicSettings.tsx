// The forms that change a topic's settings, add partitions, change its replication factor and delete it.

import { useState } from "react";
import { useNavigate } from "react-router";
import type { TopicInfo } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Form, Input } from "../../parts/Fields";
import { Section } from "../../parts/Page";
import { type Edits, Settings, wordsOf } from "../../parts/Settings";
import { escaped } from "../../text/names";

export function TopicSettings({ topic: { name, partitions, replicationFactor } }: { topic: TopicInfo }) {
  const navigate = useNavigate();
  const [edits, setEdits] = useState<Edits>({});
  const [more, setMore] = useState("");
  const [factor, setFactor] = useState("");
  const [typed, setTyped] = useState("");
  const settings = wordsOf(edits);
  return (
    <>
      <Form>
        <Settings of={{ topic: name }} edits={edits} set={setEdits} />
        <div className="actions saving">
          <PlanButton
            name="Save"
            change={{ alterTopic: { name, settings } }}
            disabled={!settings.length}
            done={() => setEdits({})}
          />
        </div>
      </Form>
      <Section title="Partitions">
        <Form className="toolbar">
          <Input
            label="New partition count"
            type="number"
            required
            min={partitions.length + 1}
            value={more}
            set={setMore}
          />
          <PlanButton
            name="Add partitions"
            change={{ alterTopic: { name, partitions: Number(more) } }}
            done={() => setMore("")}
          />
        </Form>
      </Section>
      <Section title="Replicas">
        <Form className="toolbar">
          <Input
            label="New replication factor"
            type="number"
            required
            min={1}
            placeholder={String(replicationFactor)}
            value={factor}
            set={setFactor}
          />
          <PlanButton
            name="Change replication factor"
            change={{ changeReplicationFactor: { topic: name, replicationFactor: Number(factor) } }}
            done={() => navigate("/operations")}
          />
        </Form>
      </Section>
      <Section title="Delete this topic">
        <Form className="toolbar">
          <Input label="Type the topic's name to confirm" value={typed} set={setTyped} />
          <PlanButton
            name="Delete"
            change={{ deleteTopic: name }}
            disabled={escaped(typed) !== name}
            done={() => navigate("/topics")}
          />
        </Form>
      </Section>
    </>
  );
}
