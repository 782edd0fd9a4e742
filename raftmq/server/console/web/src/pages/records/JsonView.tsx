// A JSON viewer with folding, sorting and search. Numbers and strings are shown exactly as they were written.

import { type Node, parseTree } from "jsonc-parser";
import { useState } from "react";
import { useDebounced } from "../../parts/Fields";
import { count, number } from "../../text/numbers";

const AT_ONCE = 50;
const OPEN_DEPTH = 2;
const OPEN_DEPTH_MAX = 30;
const CHARACTERS = 2000;

/** Return undefined if the text is not JSON, or is nested too deeply. */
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
  /** The search text in lower case. Only matching entries are shown. */
  wanted: string;
  isSorted: boolean;
}

const written = (node: Node, { source }: View) => source.slice(node.offset, node.offset + node.length);
const has = (node: Node, view: View) => written(node, view).toLowerCase().includes(view.wanted);
const nameOf = (property: Node) => String(property.children?.[0]?.value);

export function JsonView({ root, source }: { root: Node; source: string }) {
  const [typed, setTyped] = useState("");
  const [isSorted, setSorted] = useState(false);
  const view = { source, wanted: useDebounced(typed).toLowerCase(), isSorted };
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
        {has(root, view) ? <Entry key={view.wanted} node={root} view={view} depth={0} /> : "No matches."}
      </pre>
    </>
  );
}

function Leaf({ node, view, className }: { node: Node; view: View; className: string }) {
  const [isWhole, setWhole] = useState(false);
  const text = written(node, view);
  const shown = isWhole ? text : text.slice(0, CHARACTERS);
  return (
    <span className={className}>
      {view.wanted && has(node, view) ? <mark>{shown}</mark> : shown}
      {shown.length < text.length && (
        <button type="button" onClick={() => setWhole(true)}>
          … {number(text.length - shown.length)} more characters
        </button>
      )}
    </span>
  );
}

/** A value or a property. With `isPlain`, it starts folded because it has many siblings. */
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
      <Leaf node={name} view={view} className="name" />:{" "}
    </>
  );
  const all = value.children ?? [];
  if (!all.length) {
    return (
      <span className="line">
        {label}
        <Leaf node={value} view={inner} className={value.type} />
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
              <span className="line soft">{number(all.length - fitting.length)} hidden by the search</span>
            )}
          </span>
          {end}
        </>
      )}
    </span>
  );
}
