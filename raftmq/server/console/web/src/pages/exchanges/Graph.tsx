// The routing diagram. The layout keeps lines clear of boxes, and labels clear of each other.

import { Graph as Layout, layout } from "@dagrejs/dagre";
import { useMemo } from "react";
import { Link } from "react-router";
import type { ExchangeInfo, TraceRouteResponse } from "../../api/schema";
import { unescaped } from "../../text/names";
import { paths } from "../../text/paths";
import { conditionOf, kindOf } from "./bindings";

const LINES_MAX = 40;
const LETTER = 7;
const HEIGHT = 38;

interface Point {
  x: number;
  y: number;
}
interface Box extends Point {
  name: string;
  kind: string;
  width: number;
  height: number;
}
interface Line extends Point {
  from: string;
  to: string;
  text: string;
  width: number;
  points: Point[];
}

const cut = (text: string, most: number) => (text.length > most ? `${text.slice(0, most - 1)}…` : text);
const idOf = ({ topic, exchange }: { topic?: string; exchange?: string }) =>
  topic ? `topic ${topic}` : `exchange ${exchange}`;

/** Return the binding conditions of an exchange, by destination. */
function routesOf({ bindings, alternateExchange }: ExchangeInfo): Map<string, string[]> {
  const routes = new Map<string, string[]>();
  const add = (to: string, condition: string) => routes.set(to, [...(routes.get(to) ?? []), condition]);
  for (const binding of bindings) add(idOf(binding), conditionOf(binding));
  if (alternateExchange) add(idOf({ exchange: alternateExchange }), "no match");
  return routes;
}

/** Lay out all exchanges if they fit, and otherwise only the selected one. */
function laidOut(exchanges: ExchangeInfo[], open: string) {
  const isAll = exchanges.reduce((lines, exchange) => lines + Math.max(1, routesOf(exchange).size), 0) <= LINES_MAX;
  const graph = new Layout().setGraph({ rankdir: "LR", nodesep: 10, edgesep: 8, ranksep: 56, marginx: 2, marginy: 2 });
  const addBox = (id: string) => {
    const name = id.slice(id.indexOf(" ") + 1);
    const known = id.startsWith("exchange") ? exchanges.find((exchange) => exchange.name === name) : undefined;
    const kind = known ? `${kindOf(known)} exchange` : id.slice(0, id.indexOf(" "));
    graph.setNode(id, {
      name,
      kind,
      width: Math.max(112, 24 + LETTER * cut(unescaped(name), 22).length),
      height: HEIGHT,
    });
  };
  for (const exchange of exchanges.filter(({ name }) => isAll || name === open)) {
    const from = idOf({ exchange: exchange.name });
    addBox(from);
    for (const [to, conditions] of [...routesOf(exchange)].slice(0, LINES_MAX)) {
      const text = cut(conditions.filter(Boolean).join(", "), 24);
      addBox(to);
      graph.setEdge(from, to, { from, to, text, width: text ? 10 + 6.7 * text.length : 0, height: 18, labelpos: "c" });
    }
  }
  layout(graph);
  const { width = 0, height = 0 } = graph.graph();
  const boxes = graph.nodes().map((id) => [id, graph.node(id) as Box] as const);
  return { width, height, isAll, boxes, lines: graph.edges().map((edge) => graph.edge(edge) as Line) };
}

/** Return a path from the right edge of one box, through the layout's points, to the left edge of another. */
function curve(line: Line, boxes: Map<string, Box>): string {
  const [from, to] = [boxes.get(line.from), boxes.get(line.to)] as [Box, Box];
  if (to.x <= from.x) return `M${line.points.map(({ x, y }) => `${x} ${y}`).join("L")}`;
  const between = line.points.slice(1, -1).flatMap(({ x, y }) => {
    const half = x === line.x ? line.width / 2 : 0;
    return [
      { x: x - half, y },
      { x: x + half, y },
    ];
  });
  const points = [{ x: from.x + from.width / 2, y: from.y }, ...between, { x: to.x - to.width / 2, y: to.y }];
  return points
    .map(({ x, y }, place) => {
      const before = points[place - 1];
      return before ? `C${(before.x + x) / 2} ${before.y} ${(before.x + x) / 2} ${y} ${x} ${y}` : `M${x} ${y}`;
    })
    .join("");
}

export default function Graph({
  exchanges,
  open,
  route,
}: {
  exchanges: ExchangeInfo[];
  open: string;
  route?: TraceRouteResponse;
}) {
  const { width, height, isAll, boxes, lines } = useMemo(() => laidOut(exchanges, open), [exchanges, open]);
  const taken = (route?.steps ?? []).flatMap(({ exchange, bindings, alternateExchange }) =>
    [...bindings, ...(alternateExchange ? [{ exchange: alternateExchange }] : [])].map((to) => [
      idOf({ exchange }),
      idOf(to),
    ]),
  );
  const isTaken = (line: Line) => taken.some(([from, to]) => from === line.from && to === line.to);
  const byId = new Map(boxes);
  return (
    <figure className="graph wide">
      <svg viewBox={`0 0 ${width} ${height}`} width={width} role="group" aria-label="Routing diagram">
        <marker
          id="arrow"
          viewBox="0 0 8 8"
          refX="8"
          refY="4"
          markerWidth="7"
          markerHeight="7"
          markerUnits="userSpaceOnUse"
          orient="auto"
        >
          <path d="M0 0 8 4 0 8z" />
        </marker>
        {lines.map((line) => (
          <path
            key={line.from + line.to}
            className={isTaken(line) ? "line hit" : "line"}
            d={curve(line, byId)}
            markerEnd="url(#arrow)"
          />
        ))}
        {lines
          .filter(({ text }) => text)
          .map(({ from, to, x, y, width, text }) => (
            <g key={from + to} className="label">
              <rect x={x - width / 2} y={y - 9} width={width} height={18} rx={9} />
              <text x={x} y={y + 4}>
                {text}
              </text>
            </g>
          ))}
        {boxes.map(([id, { name, kind, x, y, width }]) => {
          const classes = [
            kind === "topic" ? "topic" : "exchange",
            id === idOf({ exchange: open }) && "open",
            taken.flat().includes(id) && "hit",
          ];
          return (
            <Link
              key={id}
              to={kind === "topic" ? paths.topic(name) : paths.exchange(name)}
              className={classes.filter(Boolean).join(" ")}
              preventScrollReset={kind !== "topic"}
            >
              <title>{unescaped(name)}</title>
              <rect x={x - width / 2} y={y - HEIGHT / 2} width={width} height={HEIGHT} rx={7} />
              <text x={x} y={y - 2}>
                {cut(unescaped(name), 22)}
              </text>
              <text className="kind" x={x} y={y + 12}>
                {kind}
              </text>
            </Link>
          );
        })}
      </svg>
      {!isAll && (
        <figcaption className="soft">
          There are too many bindings for one diagram. It shows only {unescaped(open)}, with up to {LINES_MAX}{" "}
          destinations.
        </figcaption>
      )}
    </figure>
  );
}
