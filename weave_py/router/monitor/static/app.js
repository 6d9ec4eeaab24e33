// The web UI's main module: draws the view, the details and the time that the address names, after each change.

import { NO_SELECTION, formatAddress, navigate, readAddress, selectNodes, watchAddress } from "./address.js";
import { countUnreachable, renderClusterProblems, renderClusters } from "./clusters.js";
import { renderDetails, renderHeading, renderResults } from "./details.js";
import { byId, create, focusKey, formatCount, formatDuration, readKey, replaceContent, words } from "./dom.js";
import { EventLog, formatTime, renderEventTable } from "./events.js";
import { LiveMesh, Mesh } from "./live.js";
import { MeshMap } from "./picture.js";
import { Resource, fetchJson } from "./requests.js";
import { renderRing } from "./ring.js";
import { TimeSlider } from "./slider.js";
import { renderDrops, renderLinks, renderNodes, renderRoutes } from "./tables.js";

// The router does not record what these views show.
const LIVE_VIEWS = ["refused", "services", "clusters", "routes"];
const SEARCH_DELAY_MS = 150;

const live = new LiveMesh(onUpdate);
const events = new EventLog(live, scheduleDraw);
const past = new Resource(scheduleDraw, Infinity, (update) => update && new Mesh().apply(update));
const [search, pods, refused, clusters, routes] = [10000, 2000, 15000, 5000, 5000].map((maxAge) => new Resource(scheduleDraw, maxAge));
const slider = new TimeSlider(events);
const meshMap = new MeshMap((selected, control) =>
  navigate(selected ? selectNodes(shown.mesh, ...(selected.link ?? [selected.node])) : NO_SELECTION, control));
// The address that is drawn, and its mesh: null if nothing was recorded, and undefined until the router has answered.
let shown = { address: readAddress(), mesh: undefined };
// The rates of the selected link in the last minutes, for its graph.
let samples = { link: "", rows: [] };
let frameRequest = 0, searchTimer = 0, serviceMap = null;
// What to do when the next drawing is complete, and the key of the link that has opened the details.
let afterDraw = null, opener = null;

function onUpdate() {
  if (!live.mesh) return scheduleDraw();
  if (live.mesh.kubernetes) Object.assign(words, { node: "node", Node: "Node" });
  const { link } = readAddress(), ends = findSelection(live.mesh, { link })?.link, rates = ends && live.mesh.link(...ends);
  if (link !== samples.link) samples = { link, rows: [] };
  if (rates) samples.rows = [...samples.rows, { at: live.mesh.now, in: rates.in, out: rates.out }].slice(-200);
  scheduleDraw();
}

/** A hidden tab gets no animation frames, but its title must stay true. */
function scheduleDraw() {
  cancelAnimationFrame(frameRequest);
  if (document.hidden) drawHeader(readAddress());
  frameRequest = requestAnimationFrame(draw);
}

function draw() {
  const address = readAddress(), at = readTime(address);
  // The link of an event that has just happened leads a moment into the future, whose record must not be kept.
  const asked = at > live.mesh?.now && at < live.mesh.now + 5 ? live.mesh.now : at;
  const recorded = past.follow(at && live.mesh ? `ui/past?at=${asked}` : ""), isLoading = at && recorded === undefined && !past.failed;
  // The previous picture stays while the next one loads, so that the page does not flicker under the slider.
  if (isLoading && shown.mesh !== undefined) return slider.draw(live, at);
  const mesh = at ? recorded : live.mesh;
  shown = { address, mesh };
  drawHeader(address);
  if (!live.mesh || isLoading) return;
  const view = drawViews(address), when = at ? `at=${asked}` : "";
  const answer = search.follow(address.q && mesh ? `ui/find?for=${encodeURIComponent(address.q)}&${when}` : "", at > 0);
  const hits = answer?.filter((hit) => mesh.byName(hit.node) !== null), best = hits?.[0];
  const selected = mesh && (best ? { node: mesh.byName(best.node) } : findSelection(mesh, address)), node = mesh?.nodes.get(selected?.node);
  pods.follow(node?.tells && !address.q ? `ui/pods/${node.name}?${when}` : "", at > 0);
  refused.follow(view === "refused" ? "ui/refused" : "");
  clusters.follow(live.mesh.kubernetes ? "ui/clusters" : "");
  routes.follow("routes");
  document.body.dataset.at = at || "";
  document.body.dataset.details = address.q || address.node || address.link ? "yes" : "no";
  if (!mesh || (at && LIVE_VIEWS.includes(view))) {
    replaceContent(byId("stage"), view === "events" ? renderEventTable(events) : null);
    replaceContent(byId("side"), renderHeading("No data"), create("p", {}, explainGap(mesh, at)));
  } else {
    drawStage(view, mesh, selected, best?.way.length > 1 ? best.way.map((name) => mesh.byName(name)) : []);
    replaceContent(byId("side"), renderSide(view, address, { mesh, selected, hits, at }));
  }
  slider.draw(live, at);
  afterDraw?.();
  afterDraw = null;
}

const readTime = (address) => (Number(address.at) > 0 && Number(address.at) < 1e11 ? Number(address.at) : 0);

/** The indexes of what an address selects: {node}, {link: [one, other]}, or null if the mesh lacks it. */
function findSelection(mesh, { node, link }) {
  const indexes = (link ? link.split(",") : [node]).map((name) => mesh.byName(name) ?? mesh.byNickname(name));
  if (indexes.includes(null) || indexes.length !== (link ? 2 : 1)) return null;
  return link ? { link: indexes.sort((a, b) => a - b) } : { node: indexes[0] };
}

function explainGap(mesh, at) {
  if (mesh) return "This view is not recorded.";
  if (mesh === undefined) return "The router does not answer.";
  const begin = at < live.mesh.recordedSince ? ` Its record begins on ${formatTime(live.mesh.recordedSince)}.` : "";
  return `The router of ${live.mesh.selfLabel} has no record of this time.${begin}`;
}

function drawHeader(address) {
  const at = readTime(address), mesh = at ? shown.mesh : live.mesh, { isLost } = live;
  let verdict = { text: live.mesh ? "No data" : "Connecting …" }, facts = "";
  if (mesh) {
    const present = [...mesh.nodes.values()].filter((node) => !node.gone).length, { all, lost } = mesh.scan();
    verdict = summarizeHealth(mesh, at ? null : clusters.value);
    const further = [...mesh.nodes.values()].some((node) => node.sparse) ? " and further ones on demand" : "";
    facts = `${formatCount(present, words.node)}, ${formatCount(all - lost, "link")}${further}, as seen by ${mesh.selfLabel}`;
  }
  if (isLost) {
    verdict = { text: "The router does not answer" };
    if (live.mesh) facts = `Its last data is ${formatDuration(live.age)} old. ${facts}`;
  }
  const title = byId("verdict");
  if (title.textContent !== verdict.text) title.textContent = byId("announcement").textContent = verdict.text;
  title.dataset.health = ["well", "poor", "broken"][verdict.worst] ?? "unknown";
  document.title = [["✓", "▲", "✕"][verdict.worst], verdict.text, at && !isLost && `on ${formatTime(at)}`].filter(Boolean).join(" ");
  replaceContent(byId("facts"), facts || "\u00a0");
  if (isLost || live.mesh) document.body.dataset.live = isLost ? "no" : "yes";
  byId("past").hidden = !at;
  byId("past-text").textContent = at ? `${mesh ? "This is the mesh as it was recorded by" : "There is no data for"} ${formatTime(at)}.` : "";
  byId("now").href = formatAddress({ at: "" });
}

function summarizeHealth(mesh, clusterSet) {
  const { counts: [, poor, broken] } = mesh.scan(), nodes = [...mesh.nodes.values()];
  const [gone, away] = ["gone", "router away"].map((peerState) => nodes.filter((node) => node.gone && node.state === peerState).length);
  const unhealthy = nodes.filter((node) => node.health && !node.gone).length;
  const unreachable = clusterSet ? countUnreachable(clusterSet) : 0;
  const faults = [
    unreachable && `${formatCount(unreachable, "cluster")} unreachable`,
    gone && `${formatCount(gone, words.node)} gone`,
    away && `${formatCount(away, "router")} away`,
    broken && `${formatCount(broken, "link")} broken`,
    poor && (broken ? `${poor.toLocaleString("en")} poor` : `${formatCount(poor, "link")} poor`),
    unhealthy && `${formatCount(unhealthy, words.node)} with findings`,
  ].filter(Boolean);
  const worst = Math.max(broken || unreachable ? 2 : poor ? 1 : 0, ...mesh.findings.map((finding) => finding.health));
  // An absent node without a finding is neither well nor at fault.
  return { worst: worst || (gone || away ? undefined : 0), text: faults.join(", ") || (mesh.findings.length ? formatCount(mesh.findings.length, "finding") : "Healthy") };
}

/** Draw the links to the views, and return the key of the current one. */
function drawViews(address) {
  const views = { "": "Map", nodes: `${words.Node}s`, links: "Links", addresses: "Addresses", events: "Events" };
  if (live.mesh.kubernetes) Object.assign(views, { refused: "Refused", services: "Services" });
  if (clusters.value || address.view === "clusters") views.clusters = "Clusters";
  if (routes.value?.Routes.length || address.view === "routes") views.routes = "Routes";
  const current = Object.hasOwn(views, address.view) ? address.view : "";
  replaceContent(byId("views"), Object.entries(views).map(([view, name]) =>
    create("a", { href: formatAddress({ view }), "data-key": `view ${view}`, "aria-current": view === current ? "page" : "false" }, name)));
  byId("kinds").textContent = `${words.node}, ${live.mesh.workload.toLowerCase()}`;
  return current;
}

const TABLES = {
  nodes: renderNodes, links: renderLinks, addresses: renderRing,
  events: () => renderEventTable(events),
  refused: () => (refused.failed ? create("p", {}, "The router does not answer.") : renderDrops(refused.value)),
  clusters: () => renderClusters(clusters.value),
  routes: (mesh) => (routes.failed ? create("p", {}, "The router does not answer.") : renderRoutes(mesh, routes.value)),
};

function drawStage(view, mesh, selected, route) {
  const stage = byId("stage");
  if (view === "") {
    if (meshMap.element.parentNode !== stage) stage.replaceChildren(meshMap.element);
    meshMap.show(mesh, selected, route);
  } else if (view !== "services") {
    replaceContent(stage, TABLES[view](mesh));
  } else if (!serviceMap) {
    import("./services.js").then(({ ServiceMap }) => {
      serviceMap ??= new ServiceMap(scheduleDraw);
      scheduleDraw();
    });
  } else if (serviceMap.element.parentNode !== stage) {
    stage.replaceChildren(serviceMap.element);
    serviceMap.poll();
  }
}

function renderSide(view, address, { mesh, selected, hits, at }) {
  const close = create("a", { class: "close button", href: formatAddress(NO_SELECTION), "data-key": "close" }, "Close");
  if (address.q) {
    const results = renderResults(mesh, address.q, hits, { isLost: search.failed || live.isLost, isPast: Boolean(at) });
    if (hits) byId("search-status").textContent = results[0].textContent;
    return [close, results];
  }
  if (view === "services") return serviceMap?.renderDetails();
  if (view === "clusters" && clusters.value) return renderClusterProblems(clusters.value);
  if (selected) return [close, renderDetails(mesh, selected, { events, at, pods: pods.value, samples: at ? [] : samples.rows })];
  if (!address.node && !address.link) return renderDetails(mesh, null);
  return [close, renderHeading("Not in the mesh"), create("p", {}, `${mesh.selfLabel} knows nothing of ${address.node || address.link}.`)];
}

const focusDetails = () => byId("side").querySelector("h2")?.focus();

/** Keep the focus where a keyboard needs it. The search, the slider and the map's arrow keys keep it themselves. */
function onAddressChanged(control) {
  const before = shown.address, address = readAddress(), focused = document.activeElement;
  if (control !== "search") byId("query").value = address.q;
  if (!control && ["node", "link", "q"].some((key) => address[key] !== before[key])) {
    const isOpen = address.node || address.link || address.q;
    if (isOpen && !before.node && !before.link) opener = readKey(focused);
    if (isOpen) afterDraw = focusDetails;
    else if (focused === document.body || byId("side").contains(focused)) afterDraw = () => focusKey(document, opener) || focusDetails();
  } else if (before.at && !address.at && focused === byId("now")) {
    slider.focus();
  }
  scheduleDraw();
}

function startSearch() {
  clearTimeout(searchTimer);
  navigate({ ...NO_SELECTION, q: byId("query").value.trim() }, "search");
}

byId("query").value = readAddress().q;
byId("query").addEventListener("input", () => {
  clearTimeout(searchTimer);
  searchTimer = setTimeout(startSearch, SEARCH_DELAY_MS);
});
// Enter opens the best result.
byId("search").addEventListener("submit", async (event) => {
  event.preventDefault();
  startSearch();
  const { q } = readAddress(), at = readTime(readAddress());
  const [best] = (q && await fetchJson(`ui/find?for=${encodeURIComponent(q)}${at ? `&at=${at}` : ""}`)) || [];
  if (best && q === readAddress().q) navigate({ ...NO_SELECTION, node: best.node });
});
addEventListener("keydown", (event) => {
  if (event.key === "Escape") navigate(NO_SELECTION);
});
byId("time").append(slider.element);
watchAddress(onAddressChanged);
// Without the router's messages, this timer counts the age of its data.
setInterval(() => live.isLost && scheduleDraw(), 1000);
document.addEventListener("visibilitychange", scheduleDraw);
