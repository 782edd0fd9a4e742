// A shell command with a button to copy it.

import { useState } from "react";
import { copy } from "../text/saving";

/** With `isFolded`, only the button is shown until it is pressed. */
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
            <small role="status">{copied.isCopied ? "Copied." : "Copying failed. Select the text instead."}</small>
          )}
        </div>
      )}
    </div>
  );
}
