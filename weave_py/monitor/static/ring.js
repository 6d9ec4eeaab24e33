// The owners of the address range, as a ring and as a table.

import { count, make, shape, table } from "./dom.js";

const TURN = 2 * Math.PI, KINDS = 6;
const number = (address) => address.split(".").reduce((sum, part) => sum * 256 + Number(part), 0);

/** The number of an owner that is in the mesh; else null. */
function present(mesh, name) {
  const index = mesh.byName(name);
  return index === null || mesh.nodes.get(index).gone ? null : index;
}

export function addresses(mesh, select) {
  if (!mesh.ring.length) return make("p", {}, "This mesh gives out no addresses, or has not begun to.");
  const owners = new Map(), first = number(mesh.ring[0][0]), all = mesh.ring.reduce((sum, [, size]) => sum + size, 0);
  const arcs = [];
  for (const [begin, size, name, nick] of mesh.ring) {
    const owner = owners.get(name) ?? { name, nick, size: 0, index: present(mesh, name), place: owners.size };
    owner.size += size;
    owners.set(name, owner);
    // A part that crosses the end of the range starts before its beginning.
    const from = (((number(begin) - first) % all) + all) % all;
    arcs.push({ owner, from: from / all, to: (from + size) / all });
  }
  const rows = [...owners.values()].sort((a, b) => (a.index === null) - (b.index === null) || b.size - a.size);
  const gone = rows.filter((owner) => owner.index === null), used = [...mesh.nodes.values()].reduce((sum, node) => sum + (node.space[2] ?? 0), 0);
  const range = [...mesh.nodes.values()].map((node) => node.space[0]).find(Boolean) ?? "";
  return make("div", { class: arcs.length > 90 ? "ring many" : "ring" },
    shape("svg", { viewBox: "-120 -120 240 240", role: "img", "aria-label": `${range}, owned by ${count(rows.length, "node")}` },
      ...arcs.map(({ owner, from, to }) => {
        const arc = shape("path", { d: sector(from, Math.min(to, from + 0.9999)), class: owner.index === null ? "gone" : `kind${owner.place % KINDS}` },
          shape("title", {}, `${owner.nick || owner.name}: ${owner.size.toLocaleString("en")} addresses`));
        if (owner.index !== null) arc.addEventListener("click", () => select({ node: owner.index }));
        return arc;
      }),
      ...(rows.length <= 24 ? arcs.filter(({ from, to }) => to - from > 0.035) : []).map(({ owner, from, to }) => {
        const angle = ((from + to) / 2) * TURN - TURN / 4;
        return shape("text", { x: 78 * Math.cos(angle), y: 78 * Math.sin(angle) + 2.5, "text-anchor": "middle", class: "on" }, (owner.nick || owner.name).slice(0, 12));
      }),
      shape("text", { y: -4, "text-anchor": "middle", class: "range" }, range),
      shape("text", { y: 11, "text-anchor": "middle" }, `${used.toLocaleString("en")} in use`)),
    gone.length ? make("p", { class: "badge broken" }, `✕ ${count(gone.length, "owner")} cannot be reached. If one is gone for good: weave rmpeer NAME`) : null,
    table(`Owners of ${range}`, ["Node", "Owns", "Share", "In use"], rows.map((owner) => ({
      key: `owner${owner.name}`, action: owner.index === null ? null : () => select({ node: owner.index }),
      cells: [owner.nick || owner.name, owner.size.toLocaleString("en"), `${((100 * owner.size) / all).toFixed(1)} %`,
        owner.index === null ? "cannot be reached" : String(mesh.nodes.get(owner.index).space[2] ?? "–")],
    }))));
}

/** A sector of the ring between two fractions of the full circle, starting at the top. */
function sector(from, to) {
  const point = (share, radius) => [radius * Math.sin(share * TURN), -radius * Math.cos(share * TURN)].map((one) => one.toFixed(2)).join(" ");
  const large = to - from > 0.5 ? 1 : 0;
  return `M${point(from, 110)}A110 110 0 ${large} 1 ${point(to, 110)}L${point(to, 62)}A62 62 0 ${large} 0 ${point(from, 62)}Z`;
}
