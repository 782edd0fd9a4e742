// The URLs of the pages.

const path = (...parts: (string | number)[]) => `/${parts.map(encodeURIComponent).join("/")}`;

export const paths = {
  topic: (topic: string, tab?: string) => (tab ? path("topics", topic, tab) : path("topics", topic)),
  partition: (topic: string, partition: number) => `${path("topics", topic, "partitions")}?open=${partition}`,
  record: (topic: string, partition: number | string, offset: string) =>
    `${path("topics", topic)}/${partition}@${offset}`,
  group: (group: string) => path("groups", group),
  queue: (topic: string, group: string) => path("queues", topic, group),
  exchange: (name: string) => `/exchanges?${new URLSearchParams({ name })}`,
  connection: (open: string) => `/connections?${new URLSearchParams({ open })}`,
  node: (node: number | string) => path("nodes", node),
  key: (key: string) => `/keys?${new URLSearchParams({ key })}`,
};

export interface Position {
  partition: number;
  offset: string;
}

/** Parse a position such as "2@1840". */
export function positionOf(text = ""): Position | undefined {
  const [, partition, offset] = /^(\d+)@(\d+)$/.exec(text) ?? [];
  return offset === undefined ? undefined : { partition: Number(partition), offset };
}
