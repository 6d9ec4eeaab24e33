// The panel next to the picture: problems of the whole mesh, or details of the selected node or link.

import { HEALTH, badge, count, duration, make, milliseconds, octets, shape, table } from "./dom.js";
import { history } from "./past.js";

const heading = (text) => make("h2", { tabindex: -1 }, text);
const facts = (rows) => make("dl", {}, rows.filter(([, value]) => value !== null && value !== "" && value !== undefined)
  .flatMap(([name, value]) => [make("dt", {}, name), make("dd", {}, value)]));

export function details(state, select) {
  const { mesh, selected, found } = state;
  if (found) return results(mesh, found, select);
  if (selected?.link) return link(mesh, selected.link, select, state);
  if (selected && mesh.nodes.has(selected.node)) return node(mesh, selected.node, select, state);
  return problems(mesh, select);
}

function results(mesh, { word, hits }, select) {
  if (!hits) return [heading("Searching …")];
  if (!hits.length) return [heading("Nothing found"), make("p", {}, `No node, pod, name or address fits “${word}”.`)];
  return [
    heading(hits.length === 1 ? "Found" : `${hits.length} found`),
    make("ul", { class: "problems" }, hits.map((hit, place) => {
      const index = mesh.byName(hit.node), way = hit.way.map((name) => mesh.label(mesh.byName(name)));
      return make("li", {},
        make("p", {}, make("strong", {}, hit.text), hit.address && !hit.text.startsWith(hit.address) ? ` ${hit.address}` : ""),
        make("p", {}, hit.kind === "node" ? "Node " : `${hit.kind[0].toUpperCase()}${hit.kind.slice(1)} on `,
          make("button", { type: "button", class: "link", "data-key": `hit${place}`, onclick: () => select({ node: index }) }, mesh.label(index))),
        way.length > 1 ? make("p", {}, `Packets from here: ${way.join(" → ")}`) : null);
    })),
  ];
}

function problems(mesh, select) {
  const { groups } = mesh.scan();
  const ill = [...mesh.nodes.values()].filter((one) => one.health).sort((a, b) => b.health - a.health);
  if (!groups.length && !ill.length) {
    return [heading("Nothing needs a look"), make("p", {}, "Every link works, on the best path that there is.")];
  }
  return [
    heading("Needs a look"),
    make("ul", { class: "problems" },
      groups.map((group) => make("li", {},
        badge(group.health, count(group.count, "link")),
        make("p", {}, group.reason || "Segments are lost on the way."),
        some(group.links, (ends) => [ends.join("-"), ends.map((end) => mesh.label(end)).join(" – "), { link: ends }], group.count, select))),
      findings(ill).map(({ health, what, nodes }) => make("li", {},
        badge(health, count(nodes.length, "node")),
        make("p", {}, what),
        some(nodes, (one) => [`node${one.i}`, mesh.label(one.i), { node: one.i }], nodes.length, select)))),
  ];
}

const SHOWN = 6;

/** The first of many items, as a list to choose from. `describe` returns key, text and selection of one item. */
function some(many, describe, all, select) {
  return make("p", {}, many.slice(0, SHOWN).map(describe).map(([key, text, selection]) =>
    make("button", { type: "button", class: "link", "data-key": key, onclick: () => select(selection) }, text)),
  all > SHOWN ? `and ${(all - SHOWN).toLocaleString("en")} more` : null);
}

/** Findings of all nodes, each once with its nodes. */
function findings(nodes) {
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

/** Traffic of the last minutes, both ways together. */
function graph(rows) {
  const most = Math.max(0, ...rows.map((row) => row.in + row.out)), begin = rows[0]?.at, long = rows.at(-1)?.at - begin;
  if (!most || !(long > 5)) return null;
  const points = rows.map((row) => `${((300 * (row.at - begin)) / long).toFixed(1)},${(48 - (44 * (row.in + row.out)) / most).toFixed(1)}`);
  const text = `Traffic of the last ${duration(long)}, at most ${octets(most)}`;
  return make("figure", {},
    shape("svg", { viewBox: "0 0 300 50", role: "img", "aria-label": text }, shape("polyline", { points: points.join(" ") })),
    make("figcaption", {}, text));
}

const PATHS = { fastdp: "in the kernel (fastdp)", sleeve: "in user space (sleeve)", none: "none" };

function link(mesh, [one, other], select, { past, samples }) {
  const found = mesh.link(one, other), ends = new Set([one, other].map((end) => mesh.nodes.get(end)?.name));
  const names = [one, other].map((end) =>
    make("button", { type: "button", class: "link", "data-key": `end${end}`, onclick: () => select({ node: end }) }, mesh.label(end)));
  if (!found) return [heading("No link"), make("p", {}, names[0], " and ", names[1], " have no link now.")];
  const view = (end, way) => [`${mesh.label(end)} says`, way ? [PATHS[way.path] ?? "nothing of it", way.reason && `: ${way.reason}`].filter(Boolean).join("") : "no connection"];
  return [
    heading("Link"),
    make("p", { class: "ends" }, names[0], " – ", names[1]),
    make("p", {}, badge(found.health)),
    found.health === 2 ? make("p", {}, found.reason) : facts([
      ["Path", PATHS[found.path] ?? "not told"],
      ["Why no better one", found.reason || (found.path === "fastdp" ? "there is none" : "")],
      ["Encryption", found.encryption || (found.path ? "none" : "")],
      ["MTU", found.mtu ? String(found.mtu) : ""],
      ["Round trip", milliseconds(found.trip)],
      ["Lost", found.loss ? `${(found.loss / 10).toFixed(1)} % of the control connection's segments` : "nothing"],
      [`To ${mesh.label(other)}`, octets(found.out)],
      [`To ${mesh.label(one)}`, octets(found.in)],
    ]),
    graph(samples.rows),
    facts([view(one, found.there), view(other, found.back)]),
    history(past, ({ Node, Peer }) => ends.has(Node) && ends.has(Peer)),
  ];
}

function node(mesh, index, select, { pods, past }) {
  const found = mesh.nodes.get(index), [version, kernel, started, machine] = found.about;
  const [range, owned, used, trouble] = found.space;
  const others = [...mesh.nodes.keys()].filter((other) => other !== index).map((other) => mesh.link(index, other)).filter(Boolean);
  others.sort((a, b) => b.health - a.health || b.in + b.out - a.in - a.out);
  return [
    heading(mesh.label(index)),
    make("p", {}, found.tells || found.gone ? badge(found.health, found.gone ? "gone" : undefined) : "This router tells nothing of itself (Weave Net 2.8 does not)."),
    found.problems.map(([, check, what, remedy]) => make("div", { class: "finding" }, make("p", {}, make("strong", {}, `${check}: `), what), make("p", {}, "Remedy: ", make("code", {}, remedy)))),
    facts([
      ["Name", found.name],
      ["Version", version],
      ["Kernel", kernel && `${kernel} ${machine}`],
      ["Up", started ? duration(mesh.now + found.ahead - started) : ""],
      ["Pods", found.tells ? String(found.pods) : ""],
      ["Addresses", owned ? `${used} used of ${owned.toLocaleString("en")}, of ${range}` : ""],
      ["Allocation", trouble],
      ["Network policy", found.policy],
    ]),
    pods?.node === found.name && pods.rows.length ? table("Pods", ["Pod", "Addresses", "Names"], pods.rows.map((row) => ({
      cells: [row.pod, row.addresses.join(" "), row.names.join(" ") || "–"],
    }))) : null,
    table(`${count(others.length, "link")} of ${mesh.label(index)}`, ["To", "State", "Round trip", "Traffic"],
      others.slice(0, 100).map((one) => {
        const end = one.one === index ? one.other : one.one;
        return {
          key: `to${end}`, action: () => select({ link: [Math.min(index, end), Math.max(index, end)] }),
          cells: [mesh.label(end), badge(one.health, HEALTH[one.health]), milliseconds(one.trip), octets(one.in + one.out)],
        };
      })),
    history(past, ({ Node, Peer }) => Node === found.name || Peer === found.name),
  ];
}
