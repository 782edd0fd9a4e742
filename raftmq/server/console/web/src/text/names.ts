// The names by which users know protocols, queues and exchanges.

export const PROTOCOLS: Record<string, string> = { grpc: "gRPC", kafka: "Kafka", amqp: "AMQP", sqs: "SQS" };

/** Prefix an AMQP name with its virtual host, as the command line does. Names in "/" have no prefix. */
export const inVirtualHost = (vhost: string, name: string) => (vhost && vhost !== "/" ? `${vhost}~${name}` : name);

/** Return the AMQP or SQS name of the queue that `topic` stores, with its virtual host, or "" if it has none. */
export const declared = (topic: string, declaredName: string) =>
  declaredName && inVirtualHost(unescaped(/^(.*)~/.exec(topic)?.[1] ?? ""), declaredName);

/** Return a queue's AMQP or SQS name, or else its group and topic. */
export const queueName = ({ declaredName, group, topic }: { declaredName: string; group: string; topic: string }) =>
  declared(topic, declaredName) || `${group} (${unescaped(topic)})`;

/** Undo the escapes in an AMQP name that is stored as a topic or exchange: "pdf_x3a_render" is "pdf:render". */
export const unescaped = (name: string) =>
  name.replace(/_x([0-9a-f]{2,5})_/g, (_, code: string) => String.fromCodePoint(Number.parseInt(code, 16)));

/** Return the name under which a queue that the user has typed is stored. This undoes `unescaped`. */
export function escaped(name: string): string {
  const local = name.indexOf("~") + 1;
  const prefix = local && !name.startsWith("/~") ? `${escapedPart(name.slice(0, local - 1))}~` : "";
  return prefix + escapedPart(name.slice(local));
}

const escapedPart = (text: string) =>
  text.replace(/[^\w.-]/gu, (character) => `_x${character.codePointAt(0)?.toString(16)}_`);

/** Apply `escaped` to the name or prefix in an ACL. A misplaced "*" stays, so that the node rejects it. */
export function escapedAclName(name: string): string {
  if (name === "/~*") return "~*";
  if (name.slice(0, -1).includes("*")) return name;
  return name.endsWith("*") ? `${escaped(name.slice(0, -1))}*` : escaped(name);
}
