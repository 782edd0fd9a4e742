// A field for the name of a topic, which suggests those that there are.

import { useId } from "react";
import { useAnswer } from "../../api/queries";
import { Input, useSettled } from "../../parts/Fields";

export function TopicInput({ label, value, set }: { label: string; value: string; set: (value: string) => void }) {
  const id = useId();
  const found = useAnswer(
    "Monitoring.ListTopicActivity",
    { nameContains: useSettled(value), limit: 20 },
    { every: 0, keep: true },
  );
  return (
    <>
      <Input label={label} required list={id} value={value} set={set} />
      <datalist id={id}>
        {found.data?.topics.map(({ topic }) => (
          <option key={topic} value={topic} />
        ))}
      </datalist>
    </>
  );
}
