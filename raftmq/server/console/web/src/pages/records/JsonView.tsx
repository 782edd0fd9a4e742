// JSON that folds, sorts and can be searched. Numbers and strings stay as they were written.

import { type Node, parseTree } from "jsonc-parser";
import { useState } from "react";
import { useSettled } from "../../parts/Fields";
import { count, number } from "../../text/numbers";

const AT_ONCE = 50;
const OPEN_DEPTH = 2;
const OPEN_DEPTH_MAX = 30;
const CHARACTERS = 2000;

/** Undefined: it is none, or nested too deeply. */
export function parseJson(text: string): Node | undefined {
  try {
    JSON.parse(text);
    return parseTree(text);
  } catch {
    return undefined;
  }
}

interface View {
  source: string;
  /** In small letters. Only what has it is shown. */
  wanted: string;
  isSorted: boolean;
}

const written = (node: Node, { source }: View) => source.slice(node.offset, node.offset + node.length);
const has = (node: Node, view: View) => written(node, view).toLowerCase().includes(view.wanted);
const nameOf = (property: Node) => String(property.children?.[0]?.value);

export function JsonView({ root, source }: { root: Node; source: string }) {
  const [typed, setTyped] = useState("");
  const [isSorted, setSorted] = useState(false);
  const view = { source, wanted: useSettled(typed).toLowerCase(), isSorted };
  return (
    <>
      <div className="actions">
        <input
          className="grow"
          type="search"
          aria-label="Find in the value"
          placeholder="Find in the value"
          value={typed}
          onChange={(event) => setTyped(event.target.value)}
        />
        <button type="button" aria-pressed={isSorted} onClick={() => setSorted(!isSorted)}>
          Sort keys
        </button>
      </div>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: it scrolls */}
      <pre className="value json" tabIndex={0}>
        {has(root, view) ? <Entry key={view.wanted} node={root} view={view} depth={0} /> : "It is not in the value."}
      </pre>
    </>
  );
}

function Leaf({ node, view, look }: { node: Node; view: View; look: string }) {
  const [isWhole, setWhole] = useState(false);
  const text = written(node, view);
  const shown = isWhole ? text : text.slice(0, CHARACTERS);
  return (
    <span className={look}>
      {view.wanted && has(node, view) ? <mark>{shown}</mark> : shown}
      {shown.length < text.length && (
        <button type="button" onClick={() => setWhole(true)}>
          … {number(text.length - shown.length)} more characters
        </button>
      )}
    </span>
  );
}

/** A value, or a property with its name. `isPlain`: folded at first, as one of many. */
function Entry({ node, view, depth, isPlain }: { node: Node; view: View; depth: number; isPlain?: boolean }) {
  const [name, value = node] = node.type === "property" ? (node.children ?? []) : [];
  const isNamed = Boolean(name && view.wanted && has(name, view));
  const inner = isNamed ? { ...view, wanted: "" } : view;
  const isSmall = value.length < 400;
  const [isOpen, setOpen] = useState(
    depth < OPEN_DEPTH_MAX && (inner.wanted !== "" || (!isPlain && (depth < OPEN_DEPTH || isSmall))),
  );
  const [most, setMost] = useState(AT_ONCE);
  const label = name && (
    <>
      <Leaf node={name} view={view} look="name" />:{" "}
    </>
  );
  const all = value.children ?? [];
  if (!all.length) {
    return (
      <span className="line">
        {label}
        <Leaf node={value} view={inner} look={value.type} />
      </span>
    );
  }
  const [begin, end] = value.type === "array" ? "[]" : "{}";
  const fitting = isOpen ? all.filter((child) => !inner.wanted || has(child, inner)) : [];
  if (view.isSorted && value.type === "object") fitting.sort((one, other) => nameOf(one).localeCompare(nameOf(other)));
  return (
    <span className="line">
      <button type="button" className="fold" aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
        {label}
        {begin}
        {!isOpen && ` ${count(all.length, value.type === "array" ? "item" : "key")} ${end}`}
      </button>
      {isOpen && (
        <>
          <span className="inner">
            {fitting.slice(0, most).map((child) => (
              <Entry key={child.offset} node={child} view={inner} depth={depth + 1} isPlain={all.length > AT_ONCE} />
            ))}
            {fitting.length > most && (
              <button type="button" className="line" onClick={() => setMost(4 * most)}>
                … {number(fitting.length - most)} more
              </button>
            )}
            {fitting.length < all.length && (
              <span className="line soft">{number(all.length - fitting.length)} without it</span>
            )}
          </span>
          {end}
        </>
      )}
    </span>
  );
}
