// What is opened comes at the side, and stays in view. On a narrow screen it covers the page.

import { type ReactNode, useEffect, useId, useRef } from "react";
import { Link } from "react-router";
import { useAddress } from "./address";

interface Props {
  title: string;
  /** The address of the page without it. */
  closed: string;
  /** Nobody has opened it: it is there only where there is room. */
  isResting?: boolean;
  isForm?: boolean;
  children: ReactNode;
}

export function Panel({ title, closed, isResting = false, isForm = false, children }: Props) {
  const id = useId();
  const panel = useRef<HTMLElement>(null);
  useEffect(() => {
    const opener = document.activeElement;
    if (isResting || panel.current?.offsetLeft !== 0) return;
    panel.current.focus(); // it covers what had the focus
    return () => (opener instanceof HTMLElement ? opener.focus() : undefined);
  }, [isResting]);
  const classes = ["panel", isResting && "resting", isForm && "form"].filter(Boolean).join(" ");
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

/** A form at the side. Where there is no room for that, its button opens it. */
export function FormPanel({ title, children }: { title: string; children: ReactNode }) {
  const address = useAddress();
  return (
    <Panel title={title} closed={address.changed({ form: undefined })} isResting={!address.get("form")} isForm>
      {children}
    </Panel>
  );
}

export function FormOpener({ children }: { children: string }) {
  return (
    <Link className="button opener" to={useAddress().changed({ form: "open" })} preventScrollReset>
      {children}
    </Link>
  );
}
