// All settings of a topic, more partitions, and deleting it.

import { useState } from "react";
import { useNavigate } from "react-router";
import type { TopicInfo } from "../../api/schema";
import { Form, Input } from "../../parts/Fields";
import { Part } from "../../parts/Page";
import { Ask } from "../../parts/Question";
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
          <Ask
            name="Save"
            change={{ alterTopic: { name, settings } }}
            disabled={!settings.length}
            done={() => setEdits({})}
          />
        </div>
      </Form>
      <Part title="More partitions">
        <Form className="toolbar">
          <Input
            label="Partitions in all"
            type="number"
            required
            min={partitions.length + 1}
            value={more}
            set={setMore}
          />
          <Ask
            name="Add partitions"
            change={{ alterTopic: { name, partitions: Number(more) } }}
            done={() => setMore("")}
          />
        </Form>
      </Part>
      <Part title="Delete this topic">
        <Form className="toolbar">
          <Input label="Type its name" value={typed} set={setTyped} />
          <Ask
            name="Delete"
            change={{ deleteTopic: name }}
            disabled={typed !== name}
            done={() => navigate("/topics")}
          />
        </Form>
      </Part>
    </>
  );
}
