// The web UI's main module: holds the state, connects map, tables and details, and redraws them after each change.

import { countUnreachable, renderClusterProblems, renderClusters } from "./clusters.js";
import { byId, formatCount, replaceContent, create, words } from "./dom.js";
import { renderDetails } from "./details.js";
import { subscribeToMesh } from "./live.js";
import { MeshMap } from "./picture.js";
import { EventHistory, TimeSlider, updateBanner, renderEventTable } from "./past.js";
import { renderRing } from "./ring.js";
import { renderDrops, renderLinks, renderNodes } from "./tables.js";

const VIEWS = { map: "Map", nodes: "Hosts", links: "Links", addresses: "Addresses", events: "Events", refused: "Refused", services: "Services", clusters: "Clusters" };
const KUBERNETES_VIEWS = ["refused", "services"];
const CLUSTERS_POLL_MS = 5000;
// `now` is the live mesh. `mesh` is the displayed one: the live one, or its state at the past `time`.
const state = {
  now: null, mesh: null, time: null, view: "map", selected: null, route: [], results: null, pods: null, refused: null, clusters: null,
  samples: { key: "", rows: [] },
  past: new EventHistory(() => refresh()),
};
const meshMap = new MeshMap(select);
const slider = new TimeSlider(state.past, (time) => {
  state.time = time;
  refresh();
});
let frameRequest = 0, searchTimer = 0, serviceMap = null;

function refresh() {
  if (!state.now) return;
  state.mesh = state.time ? state.past.rewind(state.now, state.time) : state.now;
  slider.draw();
  updateBanner(state.time);
  scheduleDraw();
}

function select(selected) {
  Object.assign(state, { selected, route: [], results: null });
  if (state.now) sampleTraffic(state.now);
  const node = state.mesh?.nodes.get(selected?.node);
  if (node?.tells && state.pods?.node !== node.name) {
    fetchJson(`ui/pods/${encodeURIComponent(node.name)}`).then((rows) => {
      state.pods = { node: node.name, rows: rows ?? [] };
      scheduleDraw();
    });
  }
  scheduleDraw();
}

/** Keep a few minutes of the selected link's rates, for its graph. */
function sampleTraffic(mesh) {
  const key = String(state.selected?.link ?? "");
  if (key !== state.samples.key) state.samples = { key, rows: [] };
  const link = key && mesh.link(...state.selected.link);
  if (link) state.samples.rows = [...state.samples.rows, { at: Date.now() / 1000, in: link.in, out: link.out }].slice(-200);
}

async function fetchJson(path) {
  try {
    const response = await fetch(path);
    return response.ok ? await response.json() : null;
  } catch {
    return null;
  }
}

function scheduleSearch(text) {
  clearTimeout(searchTimer);
  if (!text.trim()) return select(null);
  searchTimer = setTimeout(async () => {
    const hits = (await fetchJson(`ui/find?for=${encodeURIComponent(text)}`)) ?? [];
    if (byId("query").value !== text || !state.mesh) return;
    const [best] = hits, index = best ? state.mesh.byName(best.node) : null;
    state.results = { query: text, hits };
    state.selected = index === null ? null : { node: index };
    state.route = best && best.way.length > 1 ? best.way.map((name) => state.mesh.byName(name)) : [];
    byId("announcement").textContent = best ? `${state.mesh.nameKind(best.kind)} ${best.text} on ${state.mesh.label(index)}` : "Nothing found";
    scheduleDraw();
  }, 150);
}

function summarizeHealth(mesh) {
  const scan = mesh.scan(), nodes = [...mesh.nodes.values()];
  const [gone, away] = ["gone", "router away"].map((peerState) => nodes.filter((node) => node.gone && node.state === peerState).length);
  const unhealthy = nodes.filter((node) => node.health && !node.gone).length;
  const unreachable = state.clusters && !state.time ? countUnreachable(state.clusters) : 0;
  const faults = [
    unreachable && `${formatCount(unreachable, "cluster")} unreachable`,
    gone && `${formatCount(gone, words.node)} gone`,
    away && `${formatCount(away, "router")} away`,
    scan.counts[2] && `${formatCount(scan.counts[2], "link")} broken`,
    scan.counts[1] && (scan.counts[2] ? `${scan.counts[1].toLocaleString("en")} poor` : `${formatCount(scan.counts[1], "link")} poor`),
    unhealthy && `${formatCount(unhealthy, words.node)} with findings`,
  ].filter(Boolean);
  const worst = Math.max(scan.counts[2] || unreachable ? 2 : scan.counts[1] ? 1 : 0, ...nodes.map((node) => node.health));
  return { worst, text: faults.join(", ") || "Healthy" };
}

function scheduleDraw() {
  cancelAnimationFrame(frameRequest);
  frameRequest = requestAnimationFrame(() => {
    const { mesh } = state;
    if (!mesh) return;
    const { worst, text } = summarizeHealth(mesh), title = byId("verdict");
    if (title.textContent !== text) {
      title.textContent = byId("announcement").textContent = text;
      document.title = `${["✓", "▲", "✕"][worst]} ${text}`;
    }
    title.dataset.health = ["well", "poor", "broken"][worst];
    byId("facts").textContent =
      `${formatCount([...mesh.nodes.values()].filter((node) => !node.gone).length, words.node)}, ${formatCount(mesh.scan().all, "link")}, as seen by ${mesh.label(mesh.byName(mesh.self))}`;
    const stage = byId("stage");
    if (state.view === "map") {
      if (meshMap.element.parentNode !== stage) stage.replaceChildren(meshMap.element);
      meshMap.show(mesh, state.selected, state.route);
    } else if (state.view === "services") {
      if (serviceMap && serviceMap.element.parentNode !== stage) stage.replaceChildren(serviceMap.element);
    } else {
      replaceContent(stage, TABLES[state.view](mesh, select));
    }
    replaceContent(byId("side"), renderSide());
  });
}

function renderSide() {
  if (!state.results && state.view === "services") return serviceMap?.renderDetails();
  if (!state.results && state.view === "clusters" && state.clusters) return renderClusterProblems(state.clusters);
  return renderDetails(state, select);
}

const TABLES = {
  nodes: renderNodes, links: renderLinks, addresses: renderRing,
  events: () => renderEventTable(state.past, `Events of all ${words.node}s in the last 24 hours`),
  refused: () => renderDrops(state.refused),
  clusters: () => renderClusters(state.clusters),
};

/** The view of the clusters is offered only while there is a gateway. */
async function pollClusters() {
  state.clusters = await fetchJson("ui/clusters");
  byId("views").querySelector('[data-key="clusters"]').hidden = !state.clusters && state.view !== "clusters";
  scheduleDraw();
}

async function navigate(view) {
  state.view = view;
  byId("stage").replaceChildren();
  for (const button of byId("views").children) button.setAttribute("aria-pressed", button.dataset.key === view);
  scheduleDraw();
  if (view === "refused") {
    state.refused = await fetchJson("ui/refused");
    scheduleDraw();
  } else if (view === "services") {
    const { ServiceMap } = await import("./services.js");
    serviceMap ??= new ServiceMap(scheduleDraw);
    serviceMap.poll();
  }
}

// Steady traffic causes no updates, so the graph is also sampled periodically.
setInterval(() => {
  if (state.selected?.link && state.now && !document.hidden) {
    sampleTraffic(state.now);
    scheduleDraw();
  }
}, 2000);
byId("time").append(slider.element);
byId("now").addEventListener("click", () => {
  state.time = null;
  slider.reset();
  refresh();
});
byId("query").addEventListener("input", (event) => scheduleSearch(event.target.value));
byId("views").append(...Object.entries(VIEWS).map(([view, name]) =>
  create("button", { type: "button", "data-key": view, hidden: view === "clusters" || KUBERNETES_VIEWS.includes(view), "aria-pressed": view === state.view, onclick: () => navigate(view) }, name)));
pollClusters();
setInterval(() => document.hidden || pollClusters(), CLUSTERS_POLL_MS);
byId("search").addEventListener("submit", (event) => event.preventDefault());
subscribeToMesh((mesh) => {
  state.now = mesh;
  if (mesh.kubernetes) Object.assign(words, { node: "node", Node: "Node" });
  byId("kinds").textContent = `${words.node}, ${mesh.workload.toLowerCase()}`;
  byId("views").querySelector('[data-key="nodes"]').textContent = `${words.Node}s`;
  for (const view of KUBERNETES_VIEWS) byId("views").querySelector(`[data-key="${view}"]`).hidden = !mesh.kubernetes;
  sampleTraffic(mesh);
  document.body.dataset.live = "yes";
  refresh();
}, () => {
  document.body.dataset.live = "no";
  byId("verdict").textContent = "The router does not answer";
  byId("verdict").dataset.health = "unknown";
});
