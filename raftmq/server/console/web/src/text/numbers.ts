// Formats numbers, sizes and times.

type Amount = number | string;

const whole = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en-US", { notation: "compact", maximumFractionDigits: 1 });

export const number = (value: Amount) => whole.format(Number(value));
export const compact = (value: number) => short.format(value);
export const count = (value: Amount, noun: string) => `${number(value)} ${noun}${Number(value) === 1 ? "" : "s"}`;
export const percent = (share: number) => `${number(100 * share)} %`;
export const rate = (value: number) => (value > 0 && value < 10 ? value.toFixed(1) : number(value));
export const sum = <T>(items: T[], of: (item: T) => Amount) => items.reduce((all, item) => all + Number(of(item)), 0);

export function size(value: Amount): string {
  let left = Number(value);
  const units = ["B", "kB", "MB", "GB", "TB"];
  while (left >= 999.5 && units.length > 1) {
    left /= 1000;
    units.shift();
  }
  return `${left < 9.95 && units[0] !== "B" ? left.toFixed(1) : Math.round(left)} ${units[0]}`;
}

/** Parse a duration of the API, such as "12.5s". */
export const milliseconds = (duration?: string) => 1000 * Number.parseFloat(duration ?? "0");

export function span(ms: number): string {
  if (ms < 999.5) return `${Number(ms.toFixed(ms < 10 ? 1 : 0))} ms`;
  if (ms < 120e3) return `${Number((ms / 1000).toFixed(ms < 10e3 ? 1 : 0))} s`;
  if (ms < 7200e3) return `${Math.round(ms / 60e3)} min`;
  if (ms < 48 * 3600e3) return `${Math.round(ms / 3600e3)} h`;
  return `${Math.round(ms / 86400e3)} days`;
}

/** Parse a timestamp of the API, or milliseconds since the Unix epoch. */
export const dateOf = (time: Amount) => new Date(/^\d+$/.test(String(time)) ? Number(time) : time);

const padded = (value: number, length = 2) => String(value).padStart(length, "0");

/** Format the time of day, with the date unless it is today. */
export function clock(time: Amount, precise = false): string {
  const date = dateOf(time);
  const day = `${date.getFullYear()}-${padded(date.getMonth() + 1)}-${padded(date.getDate())} `;
  const ofDay = [date.getHours(), date.getMinutes(), date.getSeconds()].map((part) => padded(part)).join(":");
  const isToday = date.toDateString() === new Date().toDateString();
  return `${isToday ? "" : day}${ofDay}${precise ? `.${padded(date.getMilliseconds(), 3)}` : ""}`;
}

/** Convert the value of a date and time field to a timestamp of the API. */
export function timestamp(local: string, laterMs = 0): string | undefined {
  const date = new Date(new Date(local).getTime() + laterMs);
  return Number.isNaN(date.getTime()) ? undefined : date.toISOString();
}

/** Format an enum value without its prefix, such as "drain node". */
export const word = (value: string, prefix: string) =>
  String(value).replace(prefix, "").replaceAll("_", " ").toLowerCase();
