// Draws the pipeline as a graph with the status of each step. A node's layer is its longest path
// from the start. Child runs are listed below their step, and a rollback is an arrow back to the blamed step.

import { count, number, runLink, s } from "./dom.js";

const NODE = { width: 150, height: 46 };
const GAP = { along: 46, across: 18 };
const CHARS_MAX = 18;
const CHILD_HEIGHT = 24;
const CHILDREN_MAX = 5;
const LANE = 18; // The space for one rollback arrow.
const SIGNS = { succeeded: "✓", failed: "✗", waiting: "!", unfinished: "…" };

const short = (name) => (name.length > CHARS_MAX ? `${name.slice(0, CHARS_MAX - 1)}…` : name);
const heightOf = (node) => NODE.height + CHILD_HEIGHT * Math.min(node.children_total, CHILDREN_MAX + 1);

export function graphOf(nodes, { vertical, open }) {
  const layers = layered(nodes);
  const rollbacks = nodes.flatMap((node) => Object.entries(node.blamed_by).map(([accuser, times]) => ({ blamed: node.name, accuser, times })));
  const margin = rollbacks.length && LANE * (rollbacks.length + 1);
  const pitch = (vertical ? NODE.width : Math.max(...nodes.map(heightOf))) + GAP.across;
  const widest = Math.max(...layers.map((layer) => layer.length));
  const places = new Map();
  let along = 0;
  for (const layer of layers) {
    layer.forEach((node, at) => {
      const across = margin + ((widest - layer.length) / 2 + at) * pitch;
      places.set(node.name, { height: heightOf(node), ...(vertical ? { x: across, y: along } : { x: along, y: across }) });
    });
    along += (vertical ? Math.max(...layer.map(heightOf)) : NODE.width) + GAP.along;
  }
  const total = [along - GAP.along, margin + widest * pitch - GAP.across];
  const [width, height] = vertical ? total.reverse() : total;
  const edges = nodes.flatMap((node) => node.after.map((parent) => edge(places.get(parent), places.get(node.name), vertical, node.status)));
  const arrows = rollbacks.map((one, at) => arrow(one, places, vertical, margin - LANE * (at + 1.5)));
  const boxes = nodes.flatMap((node) => [box(node, places.get(node.name), open), ...children(node, places.get(node.name))]);
  return s("svg", { class: "graph", viewBox: `-4 -4 ${width + 8} ${height + 8}`, width: width + 8, height: height + 8, role: "group", "aria-label": "Pipeline" }, edges, arrows, boxes);
}

function arrow({ blamed, accuser, times }, places, vertical, lane) {
  const point = (along, across) => (vertical ? [across, along] : [along, across]);
  const side = ({ x, y }, share) => (vertical ? [y + NODE.height * share, x] : [x + NODE.width * share, y]);
  const [from, to] = [side(places.get(accuser), 0.35), side(places.get(blamed), 0.65)];
  const [x, y] = point((from[0] + to[0]) / 2, lane);
  const label = `${accuser} blamed ${blamed}: ${count(times, "rollback")}`;
  return s("g", { class: "rollback", role: "img", "aria-label": label }, s("title", {}, label),
    s("polyline", { points: [from, [from[0], lane], [to[0], lane], to].map((one) => point(...one)).join(" ") }),
    s("polygon", { points: [to, [to[0] - 5, to[1] - 9], [to[0] + 5, to[1] - 9]].map((one) => point(...one)).join(" ") }),
    s("text", { x, y, transform: `rotate(${vertical ? -90 : 0} ${x} ${y})` }, count(times, "rollback")));
}

function children(node, place) {
  const line = (at, text) => s("text", { x: place.x + 12, y: place.y + NODE.height + CHILD_HEIGHT * at + 18 }, text);
  const links = node.children.slice(0, CHILDREN_MAX).map((child, at) => s("a", { class: `child-run is-${child.status}`, href: runLink(child.run_id), "data-key": `child ${child.run_id}` },
    s("title", {}, `Child run ${child.name}: ${child.status}`), line(at, `${SIGNS[child.status]} ${short(child.name)}`)));
  const more = node.children_total - links.length;
  return more ? [...links, s("g", { class: "child-run" }, line(links.length, `and ${number(more)} more`))] : links;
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
  const start = vertical ? [from.x + NODE.width / 2, from.y + from.height] : [from.x + NODE.width, from.y + NODE.height / 2];
  const end = vertical ? [to.x + NODE.width / 2, to.y] : [to.x, to.y + NODE.height / 2];
  const middle = vertical ? (start[1] + end[1]) / 2 : (start[0] + end[0]) / 2;
  const bend = vertical ? `${start[0]},${middle} ${end[0]},${middle}` : `${middle},${start[1]} ${middle},${end[1]}`;
  return s("path", { class: `edge is-${status}`, d: `M${start} C${bend} ${end}` });
}

function box(node, place, open) {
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
  s("text", { x: 12, y: 20, class: "name" }, short(node.name)),
  s("text", { x: 12, y: 36, class: "below" }, node.needs_approval && node.status !== "committed" ? `${below} · approval` : below));
}
