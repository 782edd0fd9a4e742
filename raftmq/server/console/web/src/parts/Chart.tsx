// Series of the last hour, with their unit, the time, and a threshold.

import { useEffect, useEffectEvent, useMemo, useRef, useState } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import type { History } from "../api/schema";
import { useScheme } from "../frame/theme";
import { clock, milliseconds } from "../text/numbers";

export interface Chosen {
  title: string;
  /** By the name of the series: its label. One, or two. */
  series: Record<string, string>;
  show: (value: number) => string;
  /** The axis goes at least so far. */
  least: number;
  /** From here on it needs somebody. */
  threshold?: number;
  /** The distances that the marks of its axis may have; unset: decimal ones. */
  steps?: number[];
  /** It has values only where something happened: the line goes on across the others. */
  isSparse?: boolean;
}

const HEIGHT = 150;
const LEAST_S = 300;

/** What a variable of the style sheet is now: a canvas knows none. */
function colour(within: HTMLElement, name: string): string {
  within.style.color = `var(--${name})`;
  const { color } = getComputedStyle(within);
  within.style.color = "";
  return color;
}

function options(chosen: Chosen, box: HTMLElement, point: (at: number | null) => void): uPlot.Options {
  const [soft, line, accent, warn] = ["soft", "line", "link", "warn"].map((name) => colour(box, name));
  const axis = { stroke: soft, font: "11px Inter, system-ui, sans-serif", ticks: { show: false } };
  const drawThreshold = (plot: uPlot) => {
    if (chosen.threshold === undefined) return;
    const { ctx, bbox } = plot;
    const y = plot.valToPos(chosen.threshold, "y", true);
    ctx.save();
    Object.assign(ctx, {
      strokeStyle: warn,
      fillStyle: warn,
      lineWidth: uPlot.pxRatio,
      textAlign: "left",
      textBaseline: "bottom",
    });
    ctx.setLineDash([4 * uPlot.pxRatio, 4 * uPlot.pxRatio]);
    ctx.stroke(new Path2D(`M${bbox.left} ${y}h${bbox.width}`));
    ctx.fillText(chosen.show(chosen.threshold), bbox.left + 4, y - 2);
    ctx.restore();
  };
  return {
    width: box.clientWidth,
    height: HEIGHT,
    padding: [10, 14, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, sync: { key: "time" } },
    scales: {
      x: { range: (_, first, last) => [Math.min(first, last - LEAST_S), last] },
      y: { range: (_, __, most) => [0, 1.15 * Math.max(most ?? 0, chosen.least, chosen.threshold ?? 0)] },
    },
    axes: [
      {
        ...axis,
        size: 24,
        space: 70,
        grid: { show: false },
        incrs: [60, 120, 300, 600, 900, 1800],
        values: "{HH}:{mm}",
      },
      {
        ...axis,
        size: 64,
        ...(chosen.steps && { incrs: chosen.steps }),
        space: 34,
        grid: { stroke: line, width: 1 },
        values: (_, ticks) => ticks.map(chosen.show),
      },
    ],
    series: [
      {},
      ...Object.keys(chosen.series).map((_, place) => ({
        ...(place ? { stroke: soft, dash: [3, 3] } : { stroke: accent, fill: accent?.replace(")", " , 0.1)") }),
        width: 1.6,
        spanGaps: chosen.isSparse,
        points: { show: false },
      })),
    ],
    hooks: { draw: [drawThreshold], setCursor: [(plot) => point(plot.cursor.idx ?? null)] },
  };
}

function columns(history: History | undefined, names: string[]): [number[], ...(number | null)[][]] {
  const length = history?.series[0]?.values.length ?? 0;
  const [until, step] = [Date.parse(history?.until ?? "") / 1000, milliseconds(history?.interval) / 1000];
  const values = (name: string) => history?.series.find((series) => series.name === name)?.values ?? [];
  return [
    Array.from({ length }, (_, place) => until - (length - 1 - place) * step),
    ...names.map((name) => values(name).map((value) => (Number.isFinite(value) ? value : null))),
  ];
}

export function Chart({ chosen, history }: { chosen: Chosen; history?: History }) {
  const box = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [pointed, point] = useState<number | null>(null);
  const scheme = useScheme();
  const data = useMemo(() => columns(history, Object.keys(chosen.series)), [history, chosen]);
  const present = useEffectEvent(() => data);
  // biome-ignore lint/correctness/useExhaustiveDependencies: another scheme has other colours
  useEffect(() => {
    const within = box.current as HTMLElement;
    const drawn = new uPlot(options(chosen, within, point), present(), within);
    const sizes = new ResizeObserver(() => drawn.setSize({ width: within.clientWidth, height: HEIGHT }));
    sizes.observe(within);
    plot.current = drawn;
    return () => {
      sizes.disconnect();
      drawn.destroy();
    };
  }, [chosen, scheme]);
  useEffect(() => plot.current?.setData(data), [data]);
  const [times, ...series] = data;
  const at = pointed ?? times.length - 1;
  return (
    <figure className="chart">
      <figcaption>
        <b>{chosen.title}</b>
        {pointed !== null && <span className="soft">{clock(1000 * (times[at] ?? 0))}</span>}
        {Object.values(chosen.series).map((label, place) => {
          const value = series[place]?.[at];
          return (
            <span key={label} className={`series-${place}`}>
              {label} <b>{typeof value === "number" ? chosen.show(value) : "–"}</b>
            </span>
          );
        })}
      </figcaption>
      <div ref={box} aria-hidden="true" />
    </figure>
  );
}
