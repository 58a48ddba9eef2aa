// The checkboxes of a list, and the toolbar for what is ticked.

import { h, iconButton } from "./ui.js";

/** @template Item */
export class Ticks {
  /** @type {{item: Item, box: HTMLInputElement}[]} */
  #rows = [];
  #lastClicked = 0;
  #isDue = false;
  #buttonsFor;
  #reminder;
  all = h("input", { type: "checkbox", "aria-label": "Select all shown" });
  toolbar = h("div.card.row.selection", { hidden: true, role: "group", "aria-label": "Selection" });

  /**
   * @param {(selected: Item[]) => Node[]} buttonsFor
   * @param {() => string} reminder what to add to the count when all are ticked
   */
  constructor(buttonsFor, reminder) {
    this.#buttonsFor = buttonsFor;
    this.#reminder = reminder;
    this.all.onchange = () => this.#select(this.#rows, this.all.checked);
  }

  /**
   * An item's checkbox. With Shift, a click reaches back to the one before.
   * @param {Item} item
   * @param {string} name
   * @param {string | number} key by this, a tick survives when the page is drawn again
   */
  add(item, name, key) {
    const at = this.#rows.length;
    const box = h("input", { type: "checkbox", name: "ticked", value: key, "aria-label": `Select ${name}` });
    box.onchange = () => this.#drawSoon();
    box.onclick = (/** @type {MouseEvent} */ event) => {
      const from = event.shiftKey ? this.#lastClicked : at;
      this.#lastClicked = at;
      this.#select(this.#rows.slice(Math.min(from, at), Math.max(from, at) + 1), box.checked);
    };

    this.#rows.push({ item, box });
    this.#drawSoon();
    return box;
  }

  /**
   * @param {{box: HTMLInputElement}[]} rows
   * @param {boolean} checked
   */
  #select(rows, checked) {
    for (const { box } of rows) box.checked = checked;
    this.#drawSoon();
  }

  /** Once for many changes. */
  #drawSoon() {
    if (!this.#isDue) queueMicrotask(() => this.#draw());
    this.#isDue = true;
  }

  #draw() {
    this.#isDue = false;
    const selected = this.#rows.filter(({ box }) => box.checked).map(({ item }) => item);
    const isAll = selected.length === this.#rows.length;
    this.all.checked = isAll;
    this.all.indeterminate = selected.length > 0 && !isAll;

    this.toolbar.hidden = selected.length === 0;
    this.toolbar.replaceChildren(
      h("strong.grow", {}, `${selected.length.toLocaleString()} selected${isAll ? this.#reminder() : ""}`),
      ...this.#buttonsFor(selected),
      iconButton("close", "Select none", () => this.#select(this.#rows, false)),
    );
  }
}
