// The panel next to the map: the problems of the whole mesh, or details of the selected node or link.

import { HEALTH, PATH_LOCATIONS, describeKind, renderBadge, renderNodeState, formatCount, formatDuration, create, formatRtt, formatRate, createSvg, renderTable, words } from "./dom.js";
import { renderHistory } from "./past.js";

const renderHeading = (text) => create("h2", { tabindex: -1 }, text);
const renderFacts = (rows) => create("dl", {}, rows.filter(([, value]) => value !== null && value !== "" && value !== undefined)
  .flatMap(([name, value]) => [create("dt", {}, name), create("dd", {}, value)]));

export function renderDetails(state, select) {
  const { mesh, selected, results } = state;
  if (results) return renderResults(mesh, results, select);
  if (selected?.link) return renderLink(mesh, selected.link, select, state);
  if (selected && mesh.nodes.has(selected.node)) return renderNode(mesh, selected.node, select, state);
  return renderProblems(mesh, select);
}

function renderResults(mesh, { query, hits }, select) {
  if (!hits) return [renderHeading("Searching …")];
  if (!hits.length) return [renderHeading("Nothing found"), create("p", {}, `No ${words.node}, ${mesh.workload.toLowerCase()}, name or address matches “${query}”.`)];
  return [
    renderHeading(hits.length === 1 ? "Found" : `${hits.length} found`),
    create("ul", { class: "problems" }, hits.map((hit, position) => {
      const index = mesh.byName(hit.node), route = hit.way.map((name) => mesh.label(mesh.byName(name)));
      return create("li", {},
        create("p", {}, create("strong", {}, hit.text), hit.address && !hit.text.startsWith(hit.address) ? ` ${hit.address}` : ""),
        create("p", {}, hit.kind === "node" ? `${words.Node} ` : `${mesh.nameKind(hit.kind)} on `,
          create("button", { type: "button", class: "link", "data-key": `hit${position}`, onclick: () => select({ node: index }) }, mesh.label(index))),
        route.length > 1 ? create("p", {}, `Route from this ${words.node}: ${route.join(" → ")}`) : null);
    })),
  ];
}

function renderProblems(mesh, select) {
  const { groups } = mesh.scan();
  const unhealthy = [...mesh.nodes.values()].filter((one) => one.health).sort((a, b) => b.health - a.health);
  if (!groups.length && !unhealthy.length) {
    return [renderHeading("No problems"), create("p", {}, "Every link works and uses the best available data path.")];
  }
  return [
    renderHeading("Problems"),
    create("ul", { class: "problems" },
      groups.map((group) => create("li", {},
        renderBadge(group.health, formatCount(group.count, "link")),
        create("p", {}, group.reason || "Packet loss."),
        renderChoices(group.links, (ends) => [ends.join("-"), ends.map((end) => mesh.label(end)).join(" – "), { link: ends }], group.count, select))),
      groupFindings(unhealthy).map(({ health, what, nodes }) => create("li", {},
        renderBadge(health, formatCount(nodes.length, words.node)),
        create("p", {}, what),
        renderChoices(nodes, (one) => [`node${one.i}`, mesh.label(one.i), { node: one.i }], nodes.length, select)))),
  ];
}

const MAX_CHOICES = 6;

/** The first few items as buttons. `describe` returns an item's key, text and selection. */
function renderChoices(items, describe, total, select) {
  return create("p", {}, items.slice(0, MAX_CHOICES).map(describe).map(([key, text, selection]) =>
    create("button", { type: "button", class: "link", "data-key": key, onclick: () => select(selection) }, text)),
  total > MAX_CHOICES ? `and ${(total - MAX_CHOICES).toLocaleString("en")} more` : null);
}

/** Group equal findings, with the nodes that have them. */
function groupFindings(nodes) {
  const groups = new Map();
  for (const node of nodes) {
    for (const [severity, , what] of node.problems) {
      const group = groups.get(what) ?? { health: severity === "error" ? 2 : 1, what, nodes: [] };
      group.nodes.push(node);
      groups.set(what, group);
    }
  }
  return [...groups.values()].sort((a, b) => b.health - a.health || b.nodes.length - a.nodes.length);
}

/** A graph of the traffic of the last minutes, in both directions together. */
function renderGraph(rows) {
  const peak = Math.max(0, ...rows.map((row) => row.in + row.out)), begin = rows[0]?.at, span = rows.at(-1)?.at - begin;
  if (!peak || !(span > 5)) return null;
  const points = rows.map((row) => `${((300 * (row.at - begin)) / span).toFixed(1)},${(48 - (44 * (row.in + row.out)) / peak).toFixed(1)}`);
  const text = `Traffic in the last ${formatDuration(span)}, peak ${formatRate(peak)}`;
  return create("figure", {},
    createSvg("svg", { viewBox: "0 0 300 50", role: "img", "aria-label": text }, createSvg("polyline", { points: points.join(" ") })),
    create("figcaption", {}, text));
}

const describePath = (path) => (Object.hasOwn(PATH_LOCATIONS, path) ? `${PATH_LOCATIONS[path]} (${path})` : path || "not reported");

function renderLink(mesh, [one, other], select, { past, samples }) {
  const link = mesh.link(one, other), ends = new Set([one, other].map((end) => mesh.nodes.get(end)?.name));
  const names = [one, other].map((end) =>
    create("button", { type: "button", class: "link", "data-key": `end${end}`, onclick: () => select({ node: end }) }, mesh.label(end)));
  if (!link) return [renderHeading("No link"), create("p", {}, names[0], " and ", names[1], " are not connected.")];
  const describeEnd = (end, reported) => [`${mesh.label(end)} reports`, reported ? [reported.via ? describeKind(reported) : describePath(reported.path), reported.reason && `: ${reported.reason}`].filter(Boolean).join("") : "no connection"];
  return [
    renderHeading("Link"),
    create("p", { class: "ends" }, names[0], " – ", names[1]),
    create("p", {}, renderBadge(link.health)),
    link.via ? renderFacts([["Kind", describeKind(link)], ["Reason", link.reason]]) : link.health === 2 ? create("p", {}, link.reason) : renderFacts([
      ["Kind", describeKind(link) + (link.nat === "punched" ? ": NAT permits no TCP connection" : "")],
      ["Data path", describePath(link.path)],
      ["Fallback reason", link.reason],
      ["Direct routing", link.directReason ? `${link.direct ? "in use, but" : "not used:"} ${link.directReason}` : link.direct ? "in use" : ""],
      ["Encryption", link.encryption || (link.path ? "none" : "")],
      ["MTU", link.mtu ? String(link.mtu) : ""],
      ["Round trip", formatRtt(link.trip)],
      ["Loss", link.loss ? `${(link.loss / 10).toFixed(1)} % of the control connection's segments` : "none"],
      [`To ${mesh.label(other)}`, formatRate(link.out)],
      [`To ${mesh.label(one)}`, formatRate(link.in)],
    ]),
    renderGraph(samples.rows),
    renderFacts([describeEnd(one, link.there), describeEnd(other, link.back)]),
    renderHistory(past, ({ Node, Peer }) => ends.has(Node) && ends.has(Peer)),
  ];
}

function renderNode(mesh, index, select, { pods, past }) {
  const node = mesh.nodes.get(index), [version, kernel, started, machine] = node.about;
  const [range, owned, used, ipamProblem] = node.space;
  const others = [...mesh.nodes.keys()].filter((other) => other !== index).map((other) => mesh.link(index, other)).filter(Boolean);
  others.sort((a, b) => b.health - a.health || b.in + b.out - a.in - a.out);
  return [
    renderHeading(mesh.label(index)),
    create("p", {}, node.tells || node.gone ? renderNodeState(node) : "This router does not report its state; Weave Net 2.8 never does."),
    node.problems.map(([, check, what, remedy]) => create("div", { class: "finding" }, create("p", {}, create("strong", {}, `${check}: `), what), create("p", {}, "Remedy: ", create("code", {}, remedy)))),
    renderFacts([
      ["Name", node.name],
      ["Mesh address", node.addresses.join(" ")],
      ["Public address", node.nat?.[1] && `${node.nat[1]}${node.nat[0] ? `, behind NAT (mapping: ${node.nat[2]})` : ""}`],
      ["Version", version],
      ["Kernel", kernel && `${kernel} ${machine}`],
      ["Uptime", started ? formatDuration(mesh.now + node.ahead - started) : ""],
      [`${mesh.workload}s`, node.tells ? String(node.pods) : ""],
      ["Addresses", owned ? `${used} of ${owned.toLocaleString("en")} in use, from ${range}` : ""],
      ["IPAM", ipamProblem],
      ["Network policy", node.policy],
    ]),
    pods?.node === node.name && pods.rows.length ? renderTable(`${mesh.workload}s`, [mesh.workload, "Addresses", "Names"], pods.rows.map((row) => ({
      cells: [row.pod, row.addresses.join(" "), row.names.join(" ") || "–"],
    }))) : null,
    renderTable(`${formatCount(others.length, "link")} of ${mesh.label(index)}`, ["To", "State", "Round trip", "Traffic"],
      others.slice(0, 100).map((one) => {
        const end = one.one === index ? one.other : one.one;
        return {
          key: `to${end}`, action: () => select({ link: [Math.min(index, end), Math.max(index, end)] }),
          cells: [mesh.label(end), renderBadge(one.health, HEALTH[one.health]), formatRtt(one.trip), formatRate(one.in + one.out)],
        };
      })),
    renderHistory(past, ({ Node, Peer }) => Node === node.name || Peer === node.name),
  ];
}
