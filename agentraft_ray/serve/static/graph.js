// Draws the pipeline as a graph with the status of each step. A node's layer is its longest path
// from the start.

import { s } from "./dom.js";

const NODE = { width: 150, height: 46 };
const GAP = { along: 46, across: 18 };
const CHARS_MAX = 18;

export function graphOf(nodes, { vertical, open }) {
  const layers = layered(nodes);
  const widest = Math.max(...layers.map((layer) => layer.length));
  const size = vertical ? { along: NODE.height, across: NODE.width } : { along: NODE.width, across: NODE.height };
  const total = {
    along: layers.length * size.along + (layers.length - 1) * GAP.along,
    across: widest * size.across + (widest - 1) * GAP.across,
  };
  const places = new Map();
  layers.forEach((layer, depth) => {
    const used = layer.length * size.across + (layer.length - 1) * GAP.across;
    layer.forEach((node, number) => {
      const along = depth * (size.along + GAP.along);
      const across = (total.across - used) / 2 + number * (size.across + GAP.across);
      places.set(node.name, vertical ? { x: across, y: along } : { x: along, y: across });
    });
  });
  const width = vertical ? total.across : total.along;
  const height = vertical ? total.along : total.across;
  const edges = nodes.flatMap((node) => node.after.map((parent) => edge(places.get(parent), places.get(node.name), vertical, node.status)));
  const boxes = nodes.map((node) => box(node, places.get(node.name), open));
  return s("svg", { class: "graph", viewBox: `-4 -4 ${width + 8} ${height + 8}`, width: width + 8, height: height + 8, role: "group", "aria-label": "Pipeline" }, edges, boxes);
}

function layered(nodes) {
  const depth = new Map();
  const known = new Map(nodes.map((node) => [node.name, node]));
  for (const node of nodes) { // A parent may be listed after its children.
    const stack = [node.name];
    while (stack.length) {
      const name = stack[stack.length - 1];
      const missing = known.get(name).after.filter((parent) => !depth.has(parent));
      if (missing.length) stack.push(...missing);
      else {
        stack.pop();
        depth.set(name, Math.max(-1, ...known.get(name).after.map((parent) => depth.get(parent))) + 1);
      }
    }
  }
  const layers = [];
  for (const node of nodes) (layers[depth.get(node.name)] ??= []).push(node);
  return layers;
}

function edge(from, to, vertical, status) {
  const start = vertical ? [from.x + NODE.width / 2, from.y + NODE.height] : [from.x + NODE.width, from.y + NODE.height / 2];
  const end = vertical ? [to.x + NODE.width / 2, to.y] : [to.x, to.y + NODE.height / 2];
  const middle = vertical ? (start[1] + end[1]) / 2 : (start[0] + end[0]) / 2;
  const bend = vertical ? `${start[0]},${middle} ${end[0]},${middle}` : `${middle},${start[1]} ${middle},${end[1]}`;
  return s("path", { class: `edge is-${status}`, d: `M${start} C${bend} ${end}` });
}

function box(node, place, open) {
  const name = node.name.length > CHARS_MAX ? `${node.name.slice(0, CHARS_MAX - 1)}…` : node.name;
  const below = node.total > 1 ? `${node.committed} of ${node.total}` : node.status;
  const press = (event) => {
    if (event.type === "keydown" && event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    open(node);
  };
  return s("g", {
    class: `node is-${node.status}`, transform: `translate(${place.x} ${place.y})`, tabindex: 0, role: "button",
    "aria-label": `${node.name}: ${below}`, "data-step": node.name, "data-key": `node ${node.name}`, onclick: press, onkeydown: press,
  },
  s("title", {}, `${node.name}${node.goal ? `: ${node.goal}` : ""}`),
  s("rect", { width: NODE.width, height: NODE.height, rx: 8 }),
  s("text", { x: 12, y: 20, class: "name" }, name),
  s("text", { x: 12, y: 36, class: "below" }, node.needs_approval && node.status !== "committed" ? `${below} · approval` : below));
}
