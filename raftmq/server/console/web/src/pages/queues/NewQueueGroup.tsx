// The form for a new queue group.

import { useState } from "react";
import { useNavigate } from "react-router";
import { PlanButton } from "../../parts/Confirmation";
import { Form, Input, useFields } from "../../parts/Fields";
import { FormPanel } from "../../parts/Panel";
import { type Edits, FoldedSettings, wordsOf } from "../../parts/Settings";
import { escaped } from "../../text/names";
import { paths } from "../../text/paths";
import { TopicInput } from "../topics/TopicInput";

export function NewQueueGroup({ topic: given = "" }) {
  const navigate = useNavigate();
  const [{ topic, group }, field] = useFields({ topic: given, group: "" });
  const [edits, setEdits] = useState<Edits>({});
  return (
    <FormPanel title="New queue group">
      <Form>
        {!given && <TopicInput label="Topic" {...field("topic")} />}
        <Input label="Name" required {...field("group")} />
        <FoldedSettings of={{ ofQueueGroups: true }} edits={edits} set={setEdits} />
        <div className="actions">
          <PlanButton
            name="Create"
            change={{ createQueueGroup: { topic, group, settings: wordsOf(edits) } }}
            done={() => navigate(paths.queue(escaped(topic), group))}
          />
        </div>
      </Form>
    </FormPanel>
  );
}
