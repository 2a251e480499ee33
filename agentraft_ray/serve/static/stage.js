// The place of the one item that a reviewer sees. It passes keys and clicks to that item, and
// ignores them while a request runs and just after a redraw, so that nothing is decided unseen.

import { pause } from "./api.js";
import { h } from "./dom.js";

const SETTLE_MS = 300; // A new item accepts input after it has been visible for this long without any.
const INPUTS = "input, textarea, select";

// The stage finds the button of a pressed key by `data-press`, so a key does only what a visible button does.
export function keyButton(key, label, onclick, attributes) {
  return h("button", { type: "button", "data-press": key, onclick, ...attributes }, label, key && h("kbd", {}, key.replace(/^[A-Z]$/, "Shift+$&")));
}

export class Stage {
  // `page.card` is the item on the screen or null. It has an element and a form, and may have a note.
  // `aliases` maps further keys to those of buttons. The `reserved` keys never reach the monitor's own shortcuts.
  constructor(page, { aliases = {}, reserved = [] } = {}) {
    Object.assign(this, { page, aliases, reserved, isWorking: false });
    this.element = h("div", { class: "stage", "aria-busy": "true" });
    const guardClick = (event) => {
      if (event.target.closest("footer button, [data-press]") && !this.accepts(event)) event.stopPropagation();
    };
    this.element.addEventListener("click", guardClick, { capture: true });
    document.addEventListener("keydown", (event) => this.press(event), { capture: true, signal: page.signal });
  }

  get isReady() {
    return this.element.ariaBusy === "false";
  }

  // Early input restarts the delay, so a key that is held or hammered decides only one item.
  accepts(event) {
    if (!this.isReady && !this.isWorking) this.settle();
    return this.isReady && !event.repeat && event.detail < 2 && event.timeStamp >= this.readyAt;
  }

  async settle() {
    const turn = this.settling = Symbol();
    await new Promise(requestAnimationFrame); // A hidden tab draws no frames.
    await pause(SETTLE_MS);
    if (turn !== this.settling || this.isWorking) return;
    this.readyAt = performance.now();
    this.element.ariaBusy = "false";
  }

  press(event) {
    if (!event.repeat) this.heldKey = null;
    else if (event.key === this.heldKey) event.preventDefault(); // Do not type it into the field that it opened.
    if (event.altKey || event.isComposing || document.querySelector("dialog")) return;
    const { card, main } = this.page;
    const key = event.ctrlKey || event.metaKey ? `Ctrl+${event.key}` : this.aliases[event.key] ?? event.key;
    const isTyping = Boolean(event.target.closest(INPUTS));
    if (key === "Escape") return card?.element.focus({ preventScroll: true });
    // An early `e` is never dropped, because the digits that follow it would choose candidates.
    if (key === "e" && this.isWorking && !isTyping) {
      this.earlyEdit = event;
      return;
    }
    const action = card?.form.actionOf(event);
    if (action) {
      event.preventDefault();
      this.heldKey = event.key;
      return (key === "e" || this.accepts(event)) && action();
    }
    if (isTyping && key !== "Ctrl+Enter") return;
    const button = [...main.querySelectorAll("[data-press]")].find((one) => one.dataset.press === key || (key === "Ctrl+Enter" && one.matches(".saves")));
    const note = key === "n" && card?.note;
    if (!this.isReady) this.accepts(event);
    if (!button && !note && !this.reserved.includes(key)) return;
    event.preventDefault();
    event.stopPropagation();
    this.heldKey = event.key;
    if (note) note.focus();
    else if (button?.matches(".is-urgent") || this.accepts(event)) button?.click();
  }

  // Run one action of the reviewer, unless another is running. If it fails, `fail` receives the error,
  // and the item and its fields stay as they are. The error may have a function `show`, which moves the focus.
  async work(action, fail) {
    if (this.isWorking || this.page.signal.aborted) return;
    const focused = document.activeElement;
    let failure = null;
    this.isWorking = this.element.inert = true;
    this.element.ariaBusy = "true";
    try {
      await action();
    } catch (error) {
      failure = error;
      fail(error);
    }
    this.isWorking = this.element.inert = false;
    if (this.page.signal.aborted) return;
    const { card } = this.page;
    if (!document.activeElement.matches("input[type=search]")) (this.element.contains(focused) ? focused : card?.element)?.focus({ preventScroll: true });
    failure?.show?.();
    const edit = this.earlyEdit && card?.form.actionOf(this.earlyEdit);
    this.earlyEdit = null;
    if (edit) edit();
    this.settle();
  }
}
