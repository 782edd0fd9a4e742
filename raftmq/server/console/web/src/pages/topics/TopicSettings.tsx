// The forms that change a topic's settings, add partitions and delete it.

import { useState } from "react";
import { useNavigate } from "react-router";
import type { TopicInfo } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Form, Input } from "../../parts/Fields";
import { Section } from "../../parts/Page";
import { type Edits, Settings, wordsOf } from "../../parts/Settings";

export function TopicSettings({ topic: { name, partitions } }: { topic: TopicInfo }) {
  const navigate = useNavigate();
  const [edits, setEdits] = useState<Edits>({});
  const [more, setMore] = useState("");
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
      <Section title="Delete this topic">
        <Form className="toolbar">
          <Input label="Type the topic's name to confirm" value={typed} set={setTyped} />
          <PlanButton
            name="Delete"
            change={{ deleteTopic: name }}
            disabled={typed !== name}
            done={() => navigate("/topics")}
          />
        </Form>
      </Section>
    </>
  );
}
