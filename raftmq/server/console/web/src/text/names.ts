// The names by which users know protocols, queues and exchanges.

export const PROTOCOLS: Record<string, string> = { grpc: "gRPC", kafka: "Kafka", amqp: "AMQP", sqs: "SQS" };

/** Return a queue's AMQP or SQS name, or else its group and topic. */
export const queueName = ({ declaredName, group, topic }: { declaredName: string; group: string; topic: string }) =>
  declaredName || `${group} (${topic})`;

/** Undo the escapes in an AMQP name that is stored as a topic or exchange: "pdf_x3a_render" is "pdf:render". */
export const unescaped = (name: string) =>
  name.replace(/_x([0-9a-f]{2,5})_/g, (_, code: string) => String.fromCodePoint(Number.parseInt(code, 16)));
