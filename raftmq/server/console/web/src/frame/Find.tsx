// The search field. It finds topics, groups, queues, exchanges, nodes, records by position, and keys.

import { useQuery } from "@tanstack/react-query";
import { useCombobox } from "downshift";
import { useState } from "react";
import { useMatch, useNavigate } from "react-router";
import { call } from "../api/client";
import { queries } from "../api/queries";
import { useDebounced } from "../parts/Fields";
import { declared, escaped, unescaped } from "../text/names";
import { paths, positionOf } from "../text/paths";

interface Result {
  kind: string;
  name: string;
  to: string;
}

const EACH = 5;

/** Return the resources whose names contain `text`, exact matches first. Failed requests are ignored. */
async function named(text: string): Promise<Result[]> {
  const wanted = { nameContains: text, limit: 100 };
  const lists = await Promise.allSettled([
    call("Monitoring.ListTopicActivity", wanted).then(({ topics }) =>
      topics.map(({ topic, declaredName }) => ({
        kind: "topic",
        name: declared(topic, declaredName) || topic,
        to: paths.topic(topic),
      })),
    ),
    call("Monitoring.ListGroupActivity", wanted).then(({ groups }) =>
      groups.map(({ group }) => ({ kind: "group", name: group, to: paths.group(group) })),
    ),
    call("Monitoring.ListQueueActivity", wanted).then(({ queues }) =>
      queues.map(({ topic, group, declaredName }) => ({
        kind: `queue of ${unescaped(topic)}`,
        name: declared(topic, declaredName) || group,
        to: paths.queue(topic, group),
      })),
    ),
    call("Exchanges.ListExchanges", {}).then(({ exchanges }) =>
      exchanges
        .filter(({ name }) => unescaped(name).toLowerCase().includes(text.toLowerCase()))
        .map(({ name }) => ({ kind: "exchange", name: unescaped(name), to: paths.exchange(name) })),
    ),
  ]);
  const exactFirst = (one: Result, other: Result) => Number(other.name === text) - Number(one.name === text);
  return lists
    .flatMap((list) => (list.status === "fulfilled" ? list.value.sort(exactFirst).slice(0, EACH) : []))
    .sort(exactFirst);
}

const namedQuery = (text: string) => ({ queryKey: ["find", text], queryFn: () => named(text), staleTime: 5000 });

/** Return the results for `text`, best first. `topic` is the topic of the current page. */
function resultsOf(text: string, found: Result[], topic?: string): Result[] {
  const [, node] = /^node\s*(\d+)$/i.exec(text) ?? [];
  const [, of = "", at] = /^(.+)\/([^/]+)$/.exec(text) ?? [];
  const position = positionOf(at);
  const inTopic = topic && `${paths.topic(topic)}?${new URLSearchParams({ by: "key", key: text })}`;
  return [
    ...(node ? [{ kind: "node", name: `Node ${node}`, to: paths.node(node) }] : []),
    ...(position
      ? [{ kind: "record", name: text, to: paths.record(escaped(of), position.partition, position.offset) }]
      : []),
    ...found,
    ...(inTopic ? [{ kind: `key in ${unescaped(topic)}`, name: text, to: inTopic }] : []),
    { kind: "key in any topic", name: text, to: paths.key(text) },
  ];
}

export function Find() {
  const navigate = useNavigate();
  const topic = useMatch("/topics/:name/*")?.params.name;
  const [typed, setTyped] = useState("");
  const text = typed.trim();
  const settled = useDebounced(text);
  const found = useQuery({ ...namedQuery(settled), enabled: settled !== "" }).data;
  const results = text && settled === text && found ? resultsOf(text, found, topic) : [];
  const go = (result?: Result | null) => {
    if (!result) return;
    setTyped("");
    void navigate(result.to);
    document.getElementById("main")?.focus({ preventScroll: true });
  };
  const box = useCombobox({
    items: results,
    inputValue: typed,
    selectedItem: null,
    defaultHighlightedIndex: 0,
    itemToString: () => "",
    onSelectedItemChange: ({ selectedItem, type }) =>
      type !== useCombobox.stateChangeTypes.InputBlur && go(selectedItem),
  });
  const input = box.getInputProps({
    placeholder: "Topic, queue, key",
    spellCheck: false,
    onChange: (event) => setTyped(event.currentTarget.value),
    onKeyDown: async ({ key }) => {
      if (key === "Escape") setTyped("");
      // The user pressed Enter before the results arrived.
      if (key === "Enter" && text && !results.length)
        go(resultsOf(text, await queries.fetchQuery(namedQuery(text)), topic)[0]);
    },
  });
  return (
    <search>
      <label {...box.getLabelProps({ className: "visually-hidden" })} htmlFor={input.id}>
        Search
      </label>
      <input {...input} />
      <kbd>/</kbd>
      <ul {...box.getMenuProps()} hidden={!box.isOpen || !results.length}>
        {results.map((item, index) => (
          <li
            key={item.to}
            className={index === box.highlightedIndex ? "pointed" : undefined}
            {...box.getItemProps({ item, index })}
          >
            <span>{item.name}</span> <small>{item.kind}</small>
          </li>
        ))}
      </ul>
    </search>
  );
}
