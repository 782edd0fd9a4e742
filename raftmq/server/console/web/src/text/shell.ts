// Builds and parses shell commands.

type Word = string | number | false | undefined;

const quote = (word: string) => (/^[\w./:@=+,%-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
const isGiven = (word: Word) => word !== undefined && word !== false && word !== "";

/** Words that are empty, false or undefined are left out. */
export const shell = (...words: Word[]) => words.filter(isGiven).map(String).map(quote).join(" ");

export const raftmq = (verb: string, ...words: Word[]) => shell("raftmq", ...verb.split(" "), ...words);

/** Return the option and its value, or nothing if there is no value. */
export const option = (name: string, value: Word): Word[] => (isGiven(value) ? [name, value] : []);

/** Split a command that the node has quoted into its words. */
export function split(line: string): string[] {
  const words = line.match(/(?:'[^']*'|"[^"]*"|[^\s'"])+/g) ?? [];
  return words.map((word) => word.replace(/'([^']*)'|"([^"]*)"/g, "$1$2"));
}
