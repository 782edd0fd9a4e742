// Lines for a shell.

type Word = string | number | false | undefined;

const quote = (word: string) => (/^[\w./:@=+,%-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
const isGiven = (word: Word) => word !== undefined && word !== false && word !== "";

/** Words that are empty, false or undefined are left out. */
export const shell = (...words: Word[]) => words.filter(isGiven).map(String).map(quote).join(" ");

export const raftmq = (verb: string, ...words: Word[]) => shell("raftmq", ...verb.split(" "), ...words);

/** The option with its value, or nothing where there is none. */
export const option = (name: string, value: Word): Word[] => (isGiven(value) ? [name, value] : []);

/** The words of a line that the node has quoted. */
export function split(line: string): string[] {
  const words = line.match(/(?:'[^']*'|"[^"]*"|[^\s'"])+/g) ?? [];
  return words.map((word) => word.replace(/'([^']*)'|"([^"]*)"/g, "$1$2"));
}
