// Global keyboard shortcuts: "/", Esc, and the arrow keys in tables.

const find = (selector: string, within: ParentNode = document) => within.querySelector<HTMLElement>(selector);

/** Move from the focused or open row to its neighbour, and return whether the page has a table. */
function move(target: Element, step: number): boolean {
  const row = target.closest("tr.pick") ?? find("tr.pick[aria-current]");
  const next = row ? (step > 0 ? row.nextElementSibling : row.previousElementSibling) : find("tr.pick");
  const link = next && find("a.row", next);
  link?.focus();
  if (row?.hasAttribute("aria-current")) link?.click();
  return Boolean(row ?? link);
}

export function onKey(event: KeyboardEvent): void {
  const { target, key } = event;
  if (event.ctrlKey || event.metaKey || event.altKey || !(target instanceof Element)) return;
  if (target.closest("search")) return;
  if (key === "Escape") {
    const cancel = find(".confirmation .cancel");
    const panel = find(".panel:not(.wide-only)");
    if (cancel) cancel.click();
    else if (panel && (!find("form[data-edited]", panel) || confirm("Discard your changes?")))
      find(".close", panel)?.click();
  } else if (target.closest("input, textarea, select, pre")) {
    return;
  } else if (key === "/") {
    event.preventDefault();
    find("search input")?.focus();
  } else if ((key === "ArrowDown" || key === "ArrowUp") && !target.closest(".panel")) {
    if (move(target, key === "ArrowDown" ? 1 : -1)) event.preventDefault();
  }
}
