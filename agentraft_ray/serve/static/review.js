// The review page, on which humans label outputs with doubtful verdicts. A labelled output is
// removed from the page.

import { get, pathOf, post, session } from "./api.js";
import { count, h, replace, toast } from "./dom.js";

const WRONG = ["GOAL_DRIFT", "CONTRADICTION", "HALLUCINATION", "INCOMPLETE", "SCOPE_CREEP", "FORMAT"];

const inWords = (label) => (label === "NONE" ? "right" : label.toLowerCase().replace("_", " "));

export async function reviewPage(main, signal) {
  const list = h("div", { class: "waits" });
  const left = h("p", { class: "dim", role: "status" });
  const more = h("button", { type: "button", class: "more", hidden: true }, "Show more");
  let next = 0;
  let total = 0;

  const drawLeft = () => replace(left, total ? `${count(total, "output")} to review` : "No outputs need review.");
  const read = async () => {
    more.disabled = true;
    try {
      const page = await get(`/v1/cases?start=${next}`, signal);
      if (!page.has_file) {
        replace(left, "This server has no cases file. Create one with ", h("code", {}, "agentraft verifier logs --out cases.jsonl"),
          ", and set its path as ", h("code", {}, "cases"), " under ", h("code", {}, "[serve]"), ".");
        return;
      }
      ({ next, total } = page);
      list.append(...page.cases.map((one) => caseBox(one, () => { total -= 1; drawLeft(); })));
      more.hidden = next === null;
      drawLeft();
    } finally {
      more.disabled = false;
    }
  };
  more.addEventListener("click", () => read().catch((error) => signal.aborted || toast(error.message, "bad")));
  replace(main, h("section", { class: "card", "aria-label": "Review" }, h("h1", {}, "Review"),
    h("p", { class: "dim" }, "Outputs for which a verifier was unsure, two verifiers disagreed, or a human overruled the verdict. ",
      "Your labels are used to train verifiers. They do not change the runs."), left), list, more);
  await read();
}

function caseBox(one, labelled) {
  const say = async (label) => {
    buttons.disabled = true;
    try {
      await post(`${pathOf(one.run_id)}/label`, { step: one.step, attempt: one.attempt, label });
      const following = box.nextElementSibling ?? box.previousElementSibling;
      box.remove();
      following?.querySelector("button")?.focus({ preventScroll: true }); // Supports keyboard navigation.
      labelled();
      toast(`${one.step}: ${inWords(label)}`);
    } catch (error) {
      buttons.disabled = false;
      toast(error.message, "bad");
    }
  };
  const button = (label, kind) => h("button", { type: "button", class: kind, "data-label": label, onclick: () => say(label) }, inWords(label));
  const buttons = h("fieldset", { class: "row labels" }, h("legend", {}, "This output is"), button("NONE", "main"), WRONG.map((label) => button(label, "danger")));
  const box = h("section", { class: "card case", "aria-label": `${one.step} of ${one.run_id}` },
    h("h2", {}, h("a", { href: `#/run/${encodeURIComponent(one.run_id)}` }, one.run_id), ` ${one.step} `, h("small", { class: "dim" }, `#${one.attempt}`)),
    h("p", {}, one.doubt, h("span", { class: "dim" }, `. Its current label is ${inWords(one.label)}.`)),
    h("details", { open: true }, h("summary", {}, "Step input"), h("pre", { class: "output" }, one.given)),
    h("pre", { class: "output" }, one.output),
    one.is_cut ? h("p", { class: "dim" }, "Only the beginning is shown. Open the run to see the full text.") : null,
    session.may("operate") ? buttons : null);
  return box;
}
