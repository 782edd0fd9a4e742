// The command that does the same.

import { useState } from "react";
import { copy } from "../text/handing";

/** `isFolded`: a button alone, until it is pressed. */
export function Command({ text, isFolded = false }: { text: string; isFolded?: boolean }) {
  const [result, setResult] = useState<{ text: string; isCopied: boolean }>();
  const copied = result?.text === text ? result : undefined;
  return (
    <div className={isFolded ? "command folded" : "command"}>
      <button
        type="button"
        className="quiet"
        title={text}
        onClick={async () => setResult({ text, isCopied: await copy(text) })}
        onBlur={() => copied?.isCopied && setResult(undefined)}
      >
        {isFolded ? "Copy as command" : "Copy"}
      </button>
      {(!isFolded || copied) && (
        <div>
          <code>{text}</code>
          {copied && (
            <small role="status">{copied.isCopied ? "Copied." : "The browser did not copy it: select it."}</small>
          )}
        </div>
      )}
    </div>
  );
}
