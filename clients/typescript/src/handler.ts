import { isGeneratorFunction, isGeneratorObject } from "node:util/types";
import { invalidArgument } from "./errors.js";

type AnyHandler<Input> = (input: Input, signal: AbortSignal) => unknown;

/**
 * Throws unless `handler` can process messages. Calling a generator runs none of its body, so a handler that returns
 * one fails instead of having its messages count as done.
 */
export function checkedHandler<Input>(handler: AnyHandler<Input>): AnyHandler<Input> {
  if (typeof handler !== "function") throw invalidArgument("handler", "must be a function");
  if (isGeneratorFunction(handler as unknown)) throw generatorError();
  return (input, signal) => {
    const result = handler(input, signal);
    return result instanceof Promise ? result.then(rejectGenerator) : rejectGenerator(result);
  };
}

function rejectGenerator(result: unknown): unknown {
  if (typeof result === "object" && isGeneratorObject(result)) throw generatorError();
  return result;
}

function generatorError() {
  return invalidArgument("handler", "must not be or return a generator, whose body would never run");
}
