// The building blocks of pages: headings, sections, description lists, tabs and empty states.

import { type ReactNode, useEffect } from "react";
import { Link } from "react-router";
import { useSession } from "../api/queries";
import { clock, dateOf } from "../text/numbers";
import { Command } from "./Command";

interface PageProps {
  title: string;
  /** Replaces the title in the heading, for example with a status. */
  heading?: ReactNode;
  about?: ReactNode;
  command?: string;
  children: ReactNode;
}

export function Page({ title, heading, about, command, children }: PageProps) {
  const cluster = useSession().data?.cluster;
  useEffect(() => {
    document.title = [title, cluster, "raftmq"].filter(Boolean).join(" · ");
  }, [title, cluster]);
  return (
    <>
      <header className="top">
        <div>
          <h1>{heading ?? title}</h1>
          {about && <p className="soft">{about}</p>}
        </div>
        {command && <Command text={command} isFolded />}
      </header>
      {children}
    </>
  );
}

export function Section({ title, beside, children }: { title: string; beside?: ReactNode; children: ReactNode }) {
  return (
    <section className="part">
      <header>
        <h2>{title}</h2>
        {beside}
      </header>
      {children}
    </section>
  );
}

export function Facts({ of }: { of: [label: ReactNode, value: ReactNode][] }) {
  return (
    <dl className="facts">
      {of.map(([label, value], place) => (
        // biome-ignore lint/suspicious/noArrayIndexKey: the names of headers may repeat
        <div key={place}>
          <dt>{label}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

export function Tabs({ label, tabs }: { label: string; tabs: { name: string; to: string; isOpen: boolean }[] }) {
  return (
    <nav className="tabs" aria-label={label}>
      {tabs.map(({ name, to, isOpen }) => (
        <Link key={to} to={to} aria-current={isOpen ? "page" : undefined} preventScrollReset>
          {name}
        </Link>
      ))}
    </nav>
  );
}

export function Empty({ title, command, children }: { title: string; command?: string; children?: ReactNode }) {
  return (
    <div className="empty">
      <b>{title}</b>
      {children && <p className="soft">{children}</p>}
      {command && <Command text={command} />}
    </div>
  );
}

export type Tone = "good" | "warn" | "bad" | "soft";

export const State = ({ tone, children }: { tone: Tone; children: ReactNode }) => (
  <span className={`state ${tone}`}>{children}</span>
);

export function Time({ at, precise }: { at?: string; precise?: boolean }) {
  const date = dateOf(at ?? "");
  if (at === undefined || Number.isNaN(date.getTime())) return "–";
  return (
    <time dateTime={date.toISOString()} title={date.toISOString()}>
      {clock(at, precise)}
    </time>
  );
}

/** The partition and offset of a record. */
export const Place = ({ partition, offset }: { partition: number; offset?: string }) => (
  <span className="place" title={`Partition ${partition}, offset ${offset}`}>
    <span className="soft">{partition}@</span>
    {offset}
  </span>
);
