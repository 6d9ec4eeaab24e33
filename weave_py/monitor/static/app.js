// The page's main module: connects problems, picture, tables and details, and draws them again after each change.

import { byId, count, fill, make } from "./dom.js";
import { details } from "./details.js";
import { follow } from "./live.js";
import { Picture } from "./picture.js";
import { Past, Slider, banner, eventTable } from "./past.js";
import { addresses } from "./ring.js";
import { links, nodes, refused } from "./tables.js";

const VIEWS = { map: "Map", nodes: "Nodes", links: "Links", addresses: "Addresses", events: "Events", refused: "Refused" };
// `now` is the current mesh. `mesh` is the displayed one: the current one, or that of the past at `time`.
const state = {
  now: null, mesh: null, time: null, view: "map", selected: null, route: [], found: null, pods: null, refused: null,
  samples: { key: "", rows: [] },
  past: new Past(() => refresh()),
};
const picture = new Picture(select);
const slider = new Slider(state.past, (time) => {
  state.time = time;
  refresh();
});
let drawing = 0, searching = 0;

function refresh() {
  if (!state.now) return;
  state.mesh = state.time ? state.past.at(state.now, state.time) : state.now;
  slider.draw();
  banner(state.time);
  draw();
}

function select(selected) {
  Object.assign(state, { selected, route: [], found: null });
  if (state.now) sample(state.now);
  const node = state.mesh?.nodes.get(selected?.node);
  if (node?.tells && state.pods?.node !== node.name) {
    ask(`ui/pods/${encodeURIComponent(node.name)}`).then((rows) => {
      state.pods = { node: node.name, rows: rows ?? [] };
      draw();
    });
  }
  draw();
}

/** Keep some minutes of the chosen link's figures, to be drawn. */
function sample(mesh) {
  const key = String(state.selected?.link ?? "");
  if (key !== state.samples.key) state.samples = { key, rows: [] };
  const link = key && mesh.link(...state.selected.link);
  if (link) state.samples.rows = [...state.samples.rows, { at: Date.now() / 1000, in: link.in, out: link.out }].slice(-200);
}

async function ask(path) {
  try {
    const answer = await fetch(path);
    return answer.ok ? await answer.json() : null;
  } catch {
    return null;
  }
}

function search(word) {
  clearTimeout(searching);
  if (!word.trim()) return select(null);
  searching = setTimeout(async () => {
    const hits = (await ask(`ui/find?for=${encodeURIComponent(word)}`)) ?? [];
    if (byId("query").value !== word || !state.mesh) return;
    const [best] = hits, index = best ? state.mesh.byName(best.node) : null;
    state.found = { word, hits };
    state.selected = index === null ? null : { node: index };
    state.route = best && best.way.length > 1 ? best.way.map((name) => state.mesh.byName(name)) : [];
    byId("said").textContent = best ? `${best.kind} ${best.text} on ${state.mesh.label(index)}` : "Nothing found";
    draw();
  }, 150);
}

function verdict(mesh) {
  const scan = mesh.scan(), nodes = [...mesh.nodes.values()];
  const gone = nodes.filter((node) => node.gone).length, ill = nodes.filter((node) => node.health && !node.gone).length;
  const wrong = [
    gone && `${count(gone, "node")} gone`,
    scan.counts[2] && `${count(scan.counts[2], "link")} broken`,
    scan.counts[1] && (scan.counts[2] ? `${scan.counts[1].toLocaleString("en")} poor` : `${count(scan.counts[1], "link")} poor`),
    ill && `${count(ill, "node")} with findings`,
  ].filter(Boolean);
  const worst = Math.max(scan.counts[2] ? 2 : scan.counts[1] ? 1 : 0, ...nodes.map((node) => node.health));
  return { worst, text: wrong.join(", ") || "All well" };
}

function draw() {
  cancelAnimationFrame(drawing);
  drawing = requestAnimationFrame(() => {
    const { mesh } = state;
    if (!mesh) return;
    const { worst, text } = verdict(mesh), title = byId("verdict");
    if (title.textContent !== text) {
      title.textContent = byId("said").textContent = text;
      document.title = `${["✓", "▲", "✕"][worst]} ${text}`;
    }
    title.dataset.health = ["well", "poor", "broken"][worst];
    byId("facts").textContent =
      `${count([...mesh.nodes.values()].filter((node) => !node.gone).length, "node")}, ${count(mesh.scan().all, "link")}, as ${mesh.label(mesh.byName(mesh.self))} sees them`;
    const stage = byId("stage");
    if (state.view === "map") {
      if (picture.element.parentNode !== stage) stage.replaceChildren(picture.element);
      picture.show(mesh, state.selected, state.route);
    } else {
      fill(stage, TABLES[state.view](mesh, select));
    }
    fill(byId("side"), details(state, select));
  });
}

const TABLES = {
  nodes, links, addresses,
  events: () => eventTable(state.past, "What happened in the last 24 hours, on all nodes"),
  refused: () => refused(state.refused),
};

async function navigate(view) {
  state.view = view;
  byId("stage").replaceChildren();
  for (const button of byId("views").children) button.setAttribute("aria-pressed", button.dataset.key === view);
  draw();
  if (view === "refused") {
    state.refused = await ask("ui/refused");
    draw();
  }
}

// Steady traffic is no news, and still a line.
setInterval(() => {
  if (state.selected?.link && state.now && !document.hidden) {
    sample(state.now);
    draw();
  }
}, 2000);
byId("time").append(slider.element);
byId("now").addEventListener("click", () => {
  state.time = null;
  slider.reset();
  refresh();
});
byId("query").addEventListener("input", (event) => search(event.target.value));
byId("views").append(...Object.entries(VIEWS).map(([view, name]) =>
  make("button", { type: "button", "data-key": view, "aria-pressed": view === state.view, onclick: () => navigate(view) }, name)));
byId("search").addEventListener("submit", (event) => event.preventDefault());
follow((mesh) => {
  state.now = mesh;
  sample(mesh);
  document.body.dataset.live = "yes";
  refresh();
}, () => {
  document.body.dataset.live = "no";
  byId("verdict").textContent = "The router does not answer";
  byId("verdict").dataset.health = "unknown";
});
