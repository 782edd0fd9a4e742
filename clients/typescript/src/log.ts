import { messageOf } from "./errors.js";

/** Says what a log line is about. `error` is the thrown value, with its stack. */
export interface LogFields {
  topic?: string;
  group?: string;
  partition?: number;
  /** The offset of the first message, as text because JSON has no bigint. */
  offset?: string;
  attempt?: number;
  count?: number;
  error?: unknown;
}

/** The message is complete in itself, and `fields` repeats its details for structured logs. */
export interface Logger {
  warn(message: string, fields: LogFields): void;
}

export type Warn = (text: string, fields?: LogFields) => void;

const consoleLogger: Logger = {
  warn(message, { error }) {
    const hasUsefulStack = error instanceof Error && error.name !== "RaftmqError";
    console.warn(hasUsefulStack ? `${message}\n${error.stack}` : message);
  },
};

/** Returns a function that logs with the `common` fields. */
export function warner(logger: Logger | undefined, common: LogFields): Warn {
  return (text, own = {}) => {
    const fields = { ...common, ...own };
    const { error, ...place } = fields;
    const names = Object.entries(place).map(([name, value]) => `${name} ${value}`);
    const cause = "error" in fields ? `: ${messageOf(error)}` : "";
    (logger ?? consoleLogger).warn(`raftmq: ${text} (${names.join(", ")})${cause}`, fields);
  };
}
