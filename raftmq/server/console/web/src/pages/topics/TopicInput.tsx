// A field for a topic name that suggests existing topics.

import { useId } from "react";
import { useApi } from "../../api/queries";
import { Input, useDebounced } from "../../parts/Fields";
import { unescaped } from "../../text/names";

export function TopicInput({ label, value, set }: { label: string; value: string; set: (value: string) => void }) {
  const id = useId();
  const found = useApi(
    "Monitoring.ListTopicActivity",
    { nameContains: useDebounced(value), limit: 20 },
    { every: 0, keep: true },
  );
  return (
    <>
      <Input label={label} required list={id} value={value} set={set} />
      <datalist id={id}>
        {found.data?.topics.map(({ topic }) => (
          <option key={topic} value={unescaped(topic)} />
        ))}
      </datalist>
    </>
  );
}
