// The picture's contents as tables, for keyboards, screen readers and phones.

import { HEALTH, badge, count, duration, make, milliseconds, octets, table } from "./dom.js";

const MOST_ROWS = 300;

export function nodes(mesh, select) {
  const rows = [...mesh.nodes.values()].sort((a, b) => b.health - a.health || mesh.label(a.i).localeCompare(mesh.label(b.i), "en", { numeric: true }));
  return table(count(rows.length, "node"), ["Node", "State", "Pods", "Addresses", "Version", "Kernel", "Up"],
    rows.map((node) => ({
      key: `node${node.i}`, action: () => select({ node: node.i }),
      cells: [
        mesh.label(node.i), node.gone ? badge(2, "gone") : node.tells ? badge(node.health) : "tells nothing", node.tells ? String(node.pods) : "–",
        node.space[1] ? `${node.space[2]} of ${node.space[1].toLocaleString("en")}` : "–",
        node.about[0] || "–", node.about[1] || "–", node.about[2] ? duration(mesh.now + node.ahead - node.about[2]) : "–",
      ],
    })));
}

export function links(mesh, select) {
  const { shown, all } = mesh.scan(), rows = shown.slice(0, MOST_ROWS);
  const title = rows.length < all ? `The worst and busiest ${rows.length} of ${all.toLocaleString("en")} links` : count(all, "link");
  return table(title, ["Link", "State", "Why no better path", "Path", "Round trip", "Lost", "Traffic"],
    rows.map(({ one, other }) => {
      const link = mesh.link(one, other);
      return {
        key: `${one}-${other}`, action: () => select({ link: [one, other] }),
        cells: [
          `${mesh.label(one)} – ${mesh.label(other)}`, badge(link.health, HEALTH[link.health]),
          link.reason ? make("span", { class: "long" }, link.reason) : "–", link.path || "not told",
          milliseconds(link.trip), link.loss ? `${(link.loss / 10).toFixed(1)} %` : "–", octets(link.in + link.out),
        ],
      };
    }));
}

/** Connections that network policy refused; `found` is null until they are loaded. */
export function refused(found) {
  if (!found) return make("p", {}, "Asking all nodes …");
  if (!found.expected) return make("p", {}, "No network policy is in force: weave-npc runs on Kubernetes.");
  if (!found.rows.length) return make("p", {}, "Network policy refused nothing lately.");
  return table("Connections that network policy refused, the last first", ["From", "To", "Protocol", "Refused on the way", "Policies", "Time"],
    found.rows.slice(0, MOST_ROWS).map((row) => ({
      cells: [
        `${row.sourceName} (${row.source})`, `${row.destinationName} (${row.destination})`, row.protocol,
        row.direction === "ingress" ? "in, to the pod that is called" : "out, from the pod that calls", row.policies || "none allows it", row.time,
      ],
    })));
}
