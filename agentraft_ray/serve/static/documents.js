// The viewer for a run's documents. The server sends only plain text and images that it has drawn itself.

import { get, pathOf, post } from "./api.js";
import { h, keepingFocus, replace } from "./dom.js";

const ZOOMS = [1, 1.5, 2, 3, 4]; // At 1, a whole page is visible, or its whole width once a line was marked.
const SEARCH_DELAY_MS = 60; // A held arrow key passes many fields.

export class DocumentViewer {
  constructor(runId, documents) {
    Object.assign(this, { runId, documents, zoom: 0, pages: 1, quarters: 0 });
    this.tools = h("div", { class: "viewer-tools" });
    this.sheet = h("div", { class: "sheet", tabindex: 0, "aria-label": "Document" });
    this.band = h("div", { class: "place", hidden: true, title: "The line that matches this field best" });
    this.element = h("section", { class: "viewer" }, this.tools, this.sheet);
    this.open(0, 0);
  }

  async open(index, page) {
    const { digest, name, first_page: first } = this.documents[index];
    const turn = Symbol();
    if (index !== this.index) this.pages = page + 1;
    Object.assign(this, { index, page, turn });
    replace(this.sheet, h("p", { class: "empty" }, "Loading…"));
    this.drawTools();
    const found = await get(`${pathOf(this.runId)}/documents/${digest}?page=${page}`).catch((error) => ({ error }));
    if (turn !== this.turn) return;
    this.pages = found.pages ?? this.pages;
    if (found.error) replace(this.sheet, h("p", { class: "notice", role: "alert" }, `This document cannot be shown: ${found.error.message}`));
    else if (!found.image) replace(this.sheet, h("pre", {}, found.text));
    else {
      const image = h("img", { src: found.image, alt: `Page ${first + page} of ${name}`, onload: () => this.layOut() });
      replace(this.sheet, h("div", { class: "frame" }, h("div", { class: "paper" }, image, this.band)));
    }
    this.drawTools();
  }

  // Turn to the line of a field, and mark it. `query` is a `PlaceQuery`.
  point(query) {
    const wanted = JSON.stringify(query);
    if (wanted === this.wanted) return;
    Object.assign(this, { wanted, place: null });
    this.band.hidden = true;
    clearTimeout(this.timer);
    this.timer = setTimeout(async () => {
      const { turn } = this;
      const place = await post(`${pathOf(this.runId)}/place`, query).catch(() => null);
      const index = this.documents.findIndex(({ digest }) => digest === place?.digest);
      if (wanted !== this.wanted || index < 0) return;
      this.place = { ...place, index };
      this.sheet.classList.add("fits-width");
      // The reviewer may have turned the page in the meantime.
      if (this.showsPlace || turn !== this.turn) this.layOut();
      else this.open(index, place.page);
    }, SEARCH_DELAY_MS);
  }

  get showsPlace() {
    return this.place?.index === this.index && this.place.page === this.page;
  }

  change(view) {
    Object.assign(this, view);
    this.layOut();
    this.drawTools();
  }

  layOut() {
    const { sheet, band, quarters } = this;
    const image = sheet.querySelector("img");
    const aspect = image?.naturalWidth / image?.naturalHeight || 1;
    const isSideways = quarters % 2 === 1;
    const properties = { zoom: ZOOMS[this.zoom], quarters, aspect: isSideways ? 1 / aspect : aspect, stretch: isSideways ? aspect : 1 };
    for (const [name, value] of Object.entries(properties)) sheet.style.setProperty(`--${name}`, value);
    sheet.scrollLeft = (sheet.scrollWidth - sheet.clientWidth) / 2;
    band.hidden = !this.showsPlace;
    if (band.hidden) return;
    const [left, top, right, bottom] = this.place.box;
    band.style.inset = [top, 1 - right, 1 - bottom, left].map((share) => `${100 * share}%`).join(" ");
    // `scrollIntoView` would also scroll the form.
    const [inner, outer] = [band, sheet].map((one) => one.getBoundingClientRect());
    sheet.scrollBy((inner.left + inner.right - outer.left - outer.right) / 2, (inner.top + inner.bottom - outer.top - outer.bottom) / 2);
  }

  drawTools() {
    const { documents, index, page, pages, zoom, quarters } = this;
    const first = documents[index].first_page;
    const tool = (key, sign, label, isEnabled, onclick) => h("button", { type: "button", class: "quiet", "data-key": key, title: `${label} (${key})`, "aria-label": label, disabled: !isEnabled, onclick }, sign);
    const go = ({ target }) => {
      if (!target.reportValidity()) return;
      this.sheet.focus({ preventScroll: true }); // The next digit is a choice again.
      this.open(index, target.valueAsNumber - first);
    };
    keepingFocus(this.tools, () => replace(this.tools,
      documents.length === 1 ? h("strong", { class: "grow" }, documents[0].name)
        : h("select", { class: "grow", "data-key": "document", "aria-label": "Document", onchange: (event) => this.open(event.target.selectedIndex, 0) },
          documents.map(({ name }, at) => h("option", { selected: at === index }, `${name} (${at + 1} of ${documents.length})`))),
      pages > 1 && [tool("[", "‹", "Previous page", page > 0, () => this.open(index, page - 1)),
        h("input", { type: "number", required: true, min: first, max: first + pages - 1, value: first + page, "data-key": "page", "aria-label": "Page", onfocus: (event) => event.target.select(), onchange: go }),
        h("span", {}, first === 1 ? `of ${pages}` : `of ${first}–${first + pages - 1}`), tool("]", "›", "Next page", page + 1 < pages, () => this.open(index, page + 1))],
      tool("o", "↻", "Rotate", true, () => this.change({ quarters: (quarters + 1) % 4 })),
      tool("-", "−", "Zoom out", zoom > 0, () => this.change({ zoom: zoom - 1 })), h("span", {}, `${100 * ZOOMS[zoom]}%`), tool("+", "+", "Zoom in", zoom + 1 < ZOOMS.length, () => this.change({ zoom: zoom + 1 }))));
  }

  // Return the action of a key, or undefined.
  actionOf(key) {
    const button = [...this.tools.children].find((one) => one.dataset.key === key);
    return button && (() => button.click());
  }
}
