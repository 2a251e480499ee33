// The viewer for a run's documents. The server sends only plain text and images that it has drawn itself.

import { get, pathOf } from "./api.js";
import { h, keepingFocus, replace } from "./dom.js";

const ZOOMS = [1, 1.5, 2, 3, 4]; // At 1, a whole page is visible.

export class DocumentViewer {
  constructor(runId, documents) {
    Object.assign(this, { runId, documents, zoom: 0, pages: 1 });
    this.tools = h("div", { class: "viewer-tools" });
    this.sheet = h("div", { class: "sheet", tabindex: 0, "aria-label": "Document" });
    this.element = h("section", { class: "viewer" }, this.tools, this.sheet);
    this.open(0, 0);
  }

  async open(index, page) {
    const { digest, name } = this.documents[index];
    const turn = Symbol();
    Object.assign(this, { index, page, turn });
    replace(this.sheet, h("p", { class: "empty" }, "Loading…"));
    this.drawTools();
    const found = await get(`${pathOf(this.runId)}/documents/${digest}?page=${page}`).catch((error) => ({ error }));
    if (turn !== this.turn) return;
    this.pages = found.pages ?? page + 1;
    if (found.error) replace(this.sheet, h("p", { class: "notice", role: "alert" }, `This document cannot be shown: ${found.error.message}`));
    else replace(this.sheet, found.image ? h("img", { src: found.image, alt: `Page ${page + 1} of ${name}` }) : h("pre", {}, found.text));
    this.drawTools();
  }

  zoomTo(zoom) {
    this.zoom = zoom;
    this.sheet.style.setProperty("--zoom", ZOOMS[zoom]);
    this.sheet.scrollLeft = (this.sheet.scrollWidth - this.sheet.clientWidth) / 2;
    this.drawTools();
  }

  drawTools() {
    const { documents, index, page, pages, zoom } = this;
    const tool = (key, sign, label, isEnabled, onclick) => h("button", { type: "button", class: "quiet", "data-key": key, title: `${label} (${key})`, "aria-label": label, disabled: !isEnabled, onclick }, sign);
    keepingFocus(this.tools, () => replace(this.tools,
      documents.length === 1 ? h("strong", { class: "grow" }, documents[0].name)
        : h("select", { class: "grow", "data-key": "document", "aria-label": "Document", onchange: (event) => this.open(event.target.selectedIndex, 0) },
          documents.map(({ name }, at) => h("option", { selected: at === index }, `${name} (${at + 1} of ${documents.length})`))),
      pages > 1 && [tool("[", "‹", "Previous page", page > 0, () => this.open(index, page - 1)), h("span", {}, `Page ${page + 1} of ${pages}`), tool("]", "›", "Next page", page + 1 < pages, () => this.open(index, page + 1))],
      tool("-", "−", "Zoom out", zoom > 0, () => this.zoomTo(zoom - 1)), h("span", {}, `${100 * ZOOMS[zoom]}%`), tool("+", "+", "Zoom in", zoom + 1 < ZOOMS.length, () => this.zoomTo(zoom + 1))));
  }

  // Return the action of a key, or undefined.
  actionOf(key) {
    const button = [...this.tools.children].find((one) => one.dataset.key === key);
    return button && (() => button.click());
  }
}
