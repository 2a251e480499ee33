// Builds the inputs for an answer with a JSON Schema, and serializes their values.

import { field, h } from "./dom.js";

const TYPES = { integer: "number", number: "number" };

export function formOf(schema) {
  const resolved = (part) => (part.$ref ? schema.$defs[part.$ref.split("/").at(-1)] : part);
  const whole = resolved(schema);
  if (!whole.properties) {
    const input = inputOf(whole, "Answer");
    return { inputs: [input], answer: () => input.value };
  }
  const parts = Object.entries(whole.properties).map(([name, part]) => [name, resolved(part), inputOf(resolved(part), name)]);
  const filled = () => parts.filter(([, , input]) => input.value !== "").map(([name, part, input]) => [name, valueOf(part, input.value)]);
  return { inputs: parts.map(([name, , input]) => field(name, input)), answer: () => JSON.stringify(Object.fromEntries(filled())) };
}

function inputOf(part, name) {
  const values = part.enum ?? (part.type === "boolean" ? [true, false] : null);
  if (values) return h("select", { "aria-label": name }, ["", ...values].map((value) => h("option", {}, String(value))));
  return h("input", { type: part.format === "date" ? "date" : (TYPES[part.type] ?? "text"), step: "any", maxlength: 100000, "aria-label": name });
}

// Non-string values are parsed as JSON. Invalid JSON is sent unchanged, so that the step reports
// the error.
function valueOf(part, text) {
  if (part.type === "string") return text;
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}
