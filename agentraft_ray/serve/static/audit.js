// The audit of a batch: its measured error rate, and the next sampled output to label.

import { get, post, session } from "./api.js";
import { h, replace, toast } from "./dom.js";

export async function auditPage(main, signal, name) {
  const path = `/v1/batches/${encodeURIComponent(name)}/audit`;
  const mayLabel = session.may("operate");

  const send = async (control, target, body) => {
    control.disabled = true;
    try {
      const view = await post(target, body);
      if (signal.aborted) return;
      draw(view);
      main.scrollTo(0, 0);
    } catch (error) {
      control.disabled = false;
      toast(error.message, "bad");
    }
  };
  const drawButton = (text, query) =>
    h("button", { type: "button", "data-draw": "", onclick: (event) => send(event.target, path + query, {}) }, text);

  const itemBox = (item) => {
    const buttons = h("fieldset", { class: "row labels" }, h("legend", {}, "This output and its effects are"),
      ["right", "wrong", "unsure"].map((label) => h("button", {
        type: "button", "data-label": label,
        // Ignore the second click of a double click, which would label the next output unseen.
        onclick: (event) => event.detail < 2 && send(buttons, `${path}/labels`, { run_id: item.run_id, label }),
      }, label)));
    const part = (title, text) => text ? [h("h3", {}, title), h("pre", { class: "output" }, text)] : null;
    return h("section", { class: "card case", "aria-label": "Output to label" },
      h("h2", {}, h("a", { href: `#/run/${encodeURIComponent(item.run_id)}` }, item.run_id)),
      part("Given", item.given), part("Effects", item.effects.join("\n")), part("Output", item.output), mayLabel ? buttons : null);
  };

  const draw = ({ estimate, text, next }) => {
    const lines = estimate ? text.split("\n") : ["Label a random sample of the outputs to measure how many are wrong."];
    replace(main, h("p", { class: "crumb" }, h("a", { href: `#/batch/${encodeURIComponent(name)}` }, `← ${name}`)),
      h("section", { class: "card", "aria-label": "Audit" }, h("h1", {}, `Audit of ${name}`),
        h("div", { role: "status" }, lines.map((line, index) => h("p", { class: index ? "dim" : "" }, line))),
        mayLabel && !estimate ? drawButton("Draw a sample", "") : null,
        mayLabel && estimate?.is_outdated ? drawButton("Draw again", "?again=true") : null,
        estimate && !next ? h("p", {}, "Every output of the sample has a label.") : null),
      next ? itemBox(next) : null);
  };
  draw(await get(path, signal));
}
