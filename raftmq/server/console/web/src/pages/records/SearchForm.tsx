// The form that selects which records are shown.

import type { TopicInfo } from "../../api/schema";
import { Input, Select, useFields } from "../../parts/Fields";
import { useUrl } from "../../parts/url";
import type { Search } from "./search";

const MODES: [string, string][] = [
  ["", "Newest"],
  ["key", "By key"],
  ["text", "By text"],
  ["time", "By time"],
  ["offset", "By offset"],
];
const USED: Record<string, string[]> = { key: ["key"], text: ["text"], time: ["since", "until"], offset: ["offset"] };

/** `again` repeats the current search. */
export function SearchForm({ topic, search, again }: { topic: TopicInfo; search: Search; again: () => void }) {
  const url = useUrl();
  const [values, field] = useFields(search);
  const { by } = values;
  const numbers = topic.partitions.map((part) => part.partition);
  const submit = () => {
    const used = ["by", "partition", ...(USED[by] ?? [])];
    const wanted = Object.entries(values).map(
      ([name, value]) => [name, (used.includes(name) && value) || undefined] as const,
    );
    if (wanted.every(([name, value]) => url.get(name) === value)) again();
    else url.set(Object.fromEntries(wanted));
  };
  return (
    <form
      className="toolbar"
      onSubmit={(event) => {
        event.preventDefault();
        submit();
      }}
    >
      <Select label="Show" choices={MODES} {...field("by")} />
      {by === "key" && <Input label="Key" required {...field("key")} />}
      {by === "text" && <Input label="Text (case-sensitive)" required {...field("text")} />}
      {by === "time" && <Input label="Appended since" type="datetime-local" step={1} {...field("since")} />}
      {by === "time" && <Input label="Until" type="datetime-local" min={values.since} step={1} {...field("until")} />}
      <Select
        label="Partition"
        choices={by === "offset" ? numbers : [["", "all"], ...numbers]}
        {...field("partition")}
      />
      {by === "offset" && <Input label="From offset" type="number" min={0} required {...field("offset")} />}
      <button type="submit">Search</button>
    </form>
  );
}
