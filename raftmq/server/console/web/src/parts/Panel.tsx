// A side panel for details or a form. On a narrow screen it covers the page.

import { type ReactNode, useEffect, useId, useRef } from "react";
import { Link } from "react-router";
import { useIsReadOnly } from "../api/queries";
import { useUrl } from "./url";

interface Props {
  title: string;
  /** The URL of the page with the panel closed. */
  closed: string;
  /** Whether the panel is shown only on wide screens, because the user has not opened it. */
  isWideOnly?: boolean;
  isForm?: boolean;
  children: ReactNode;
}

export function Panel({ title, closed, isWideOnly = false, isForm = false, children }: Props) {
  const id = useId();
  const panel = useRef<HTMLElement>(null);
  useEffect(() => {
    const opener = document.activeElement;
    if (isWideOnly || panel.current?.offsetLeft !== 0) return;
    panel.current.focus(); // the panel covers the focused element
    return () => (opener instanceof HTMLElement ? opener.focus() : undefined);
  }, [isWideOnly]);
  const classes = ["panel", isWideOnly && "wide-only", isForm && "form"].filter(Boolean).join(" ");
  return (
    <section className={classes} aria-labelledby={id} ref={panel} tabIndex={-1}>
      <header>
        <h2 id={id}>{title}</h2>
        <Link className="button quiet close" to={closed} preventScrollReset>
          Close <kbd>Esc</kbd>
        </Link>
      </header>
      {children}
    </section>
  );
}

/** A form in the side panel. On a narrow screen, `FormOpener` opens it. */
export function FormPanel({ title, children }: { title: string; children: ReactNode }) {
  const url = useUrl();
  if (useIsReadOnly()) return null;
  return (
    <Panel title={title} closed={url.changed({ form: undefined })} isWideOnly={!url.get("form")} isForm>
      {children}
    </Panel>
  );
}

export function FormOpener({ children }: { children: string }) {
  const url = useUrl();
  if (useIsReadOnly()) return null;
  return (
    <Link className="button opener" to={url.changed({ form: "open" })} preventScrollReset>
      {children}
    </Link>
  );
}
