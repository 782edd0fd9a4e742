// Writes src/api/schema.ts: the methods and messages of raftmq.v1, as the node's /api has them in JSON.
// Types alone, so that a change of the protocol files changes nothing that is built.

import { readFileSync, writeFileSync } from "node:fs";
import { createFileRegistry, fromBinary, ScalarType } from "@bufbuild/protobuf";
import { FeatureSet_FieldPresence, FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";

const { BOOL, STRING, BYTES, INT64, UINT64, SINT64, FIXED64, SFIXED64 } = ScalarType;
const descriptors = readFileSync(new URL("../../../../v1/descriptors.binpb", import.meta.url));
const registry = createFileRegistry(fromBinary(FileDescriptorSetSchema, descriptors));
const nameOf = (type) => type.typeName.replace("raftmq.v1.", "").replaceAll(".", "_");

function scalar(type) {
  if (type === BOOL) return "boolean";
  return [STRING, BYTES, INT64, UINT64, SINT64, FIXED64, SFIXED64].includes(type) ? "string" : "number";
}

function element(field) {
  if (field.message?.typeName.startsWith("google.protobuf.")) return "string"; // times and durations
  return field.message || field.enum ? nameOf(field.message ?? field.enum) : scalar(field.scalar);
}

function member(field) {
  if (field.fieldKind === "list") return `${field.jsonName}: ${element(field)}[];`;
  if (field.fieldKind === "map") return `${field.jsonName}: { [key: string]: ${element(field)} };`;
  return `${field.jsonName}${field.presence === FeatureSet_FieldPresence.IMPLICIT ? "" : "?"}: ${element(field)};`;
}

const lines = ["// Written by scripts/schema.js."];
const methods = [];
for (const type of registry) {
  if (!type.typeName.startsWith("raftmq.v1.")) continue;
  if (type.kind === "enum") {
    lines.push(`export type ${nameOf(type)} = ${type.values.map((value) => `"${value.name}"`).join(" | ")};`);
  } else if (type.kind === "message") {
    lines.push(`export interface ${nameOf(type)} { ${type.fields.map(member).join(" ")} }`);
  } else if (type.kind === "service") {
    for (const method of type.methods.filter(({ methodKind }) => methodKind === "unary")) {
      methods.push(`"${type.name}.${method.name}": [${nameOf(method.input)}, ${nameOf(method.output)}];`);
    }
  }
}
lines.push("export interface Methods {", ...methods, "}", "");
writeFileSync(new URL("../src/api/schema.ts", import.meta.url), lines.join("\n"));
