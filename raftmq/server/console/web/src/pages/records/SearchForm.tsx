// Which records are shown.

import type { TopicInfo } from "../../api/schema";
import { useAddress } from "../../parts/address";
import { Input, Select, useFields } from "../../parts/Fields";
import type { Search } from "./search";

const WAYS: [string, string][] = [
  ["", "Newest"],
  ["key", "By key"],
  ["text", "By text"],
  ["time", "By time"],
  ["offset", "By offset"],
];
const USED: Record<string, string[]> = { key: ["key"], text: ["text"], time: ["since", "until"], offset: ["offset"] };

/** `again`: asks anew for what is shown. */
export function SearchForm({ topic, search, again }: { topic: TopicInfo; search: Search; again: () => void }) {
  const address = useAddress();
  const [values, field] = useFields(search);
  const { by } = values;
  const numbers = topic.partitions.map((part) => part.partition);
  const submit = () => {
    const used = ["by", "partition", ...(USED[by] ?? [])];
    const wanted = Object.entries(values).map(
      ([name, value]) => [name, (used.includes(name) && value) || undefined] as const,
    );
    if (wanted.every(([name, value]) => address.get(name) === value)) again();
    else address.set(Object.fromEntries(wanted));
  };
  return (
    <form
      className="toolbar"
      onSubmit={(event) => {
        event.preventDefault();
        submit();
      }}
    >
      <Select label="Show" choices={WAYS} {...field("by")} />
      {by === "key" && <Input label="Key" required {...field("key")} />}
      {by === "text" && <Input label="Text" required {...field("text")} />}
      {by === "time" && <Input label="Appended since" type="datetime-local" step={1} {...field("since")} />}
      {by === "time" && <Input label="Until" type="datetime-local" step={1} {...field("until")} />}
      <Select
        label="Partition"
        choices={by === "offset" ? numbers : [["", "all"], ...numbers]}
        {...field("partition")}
      />
      {by === "offset" && <Input label="From offset" type="number" min={0} required {...field("offset")} />}
      <button type="submit">Look up</button>
    </form>
  );
}
