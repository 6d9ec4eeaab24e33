// Events of all nodes, and past states of the mesh, computed by undoing the later events.

import { HEALTH, byId, duration, make, table } from "./dom.js";

const DAY = 86400, AGAIN_MS = 15000, LATE = 15, SAME = 0.5;
const clock = new Intl.DateTimeFormat(undefined, { weekday: "short", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
export const moment = (seconds) => clock.format(seconds * 1000);

/** Events, fetched at intervals. Calls `changed()` if there are new ones. */
export class Past {
  events = [];
  seconds = DAY;
  #known = new Map();
  #asked = 0;

  constructor(changed) {
    this.changed = changed;
    this.#fetch();
  }

  async #fetch() {
    // All nodes are asked: for everything once, then for what came since.
    const now = Date.now() / 1000, seconds = this.#asked ? Math.ceil(now - this.#asked) + LATE : this.seconds;
    try {
      const answer = await fetch(`events?seconds=${seconds}`);
      if (answer.ok) {
        this.#take((await answer.json()).Events);
        this.#asked = now;
      }
    } catch {
      // The router does not answer; the page shows that already.
    }
    setTimeout(() => this.#fetch(), document.hidden ? 4 * AGAIN_MS : AGAIN_MS);
  }

  #take(rows) {
    const news = rows.filter((row) => {
      // Clocks are compared anew each time, so the same event may come with another time.
      const key = [row.Node, row.Kind, row.Peer, row.Text].join("\n"), before = this.#known.get(key) ?? 0;
      if (row.At <= before + SAME) return false;
      this.#known.set(key, row.At);
      return true;
    });
    if (!news.length) return;
    const begin = Date.now() / 1000 - this.seconds;
    this.events = [...this.events, ...news].filter((row) => row.At > begin).sort((a, b) => a.At - b.At);
    this.changed();
  }

  /** The mesh as it was. */
  at(mesh, time) {
    const past = mesh.copy(), numbers = new Map([...past.nodes.values()].map((node) => [node.name, node.i]));
    past.now = time;
    for (const event of [...this.events].reverse()) {
      if (event.At <= time) break;
      const node = numbers.get(event.Node), peer = numbers.get(event.Peer);
      if (event.Kind === "peer" && event.After && event.Peer !== mesh.self) {
        past.nodes.delete(peer);
      } else if (event.Kind === "peer" && event.Before && peer === undefined) {
        numbers.set(event.Peer, past.add(event.Peer, event.Before));
      } else if (event.Kind === "finding" && past.nodes.has(node)) {
        undo(past.nodes.get(node), event);
      } else if (["link", "path", "mtu"].includes(event.Kind) && node !== undefined && peer !== undefined) {
        past.see(node, peer, way(event.Before));
      }
    }
    return past;
  }
}

function way(packed) {
  if (!packed) return null;
  const [state, path, reason, mtu, encryption] = JSON.parse(packed), works = state === "established";
  return { health: works ? (reason ? 1 : 0) : 2, path: works ? path : "none", reason, mtu, encryption };
}

function undo(node, event) {
  const text = event.Text.replace(/^no longer /, "");
  if (event.After) node.problems = node.problems.filter(([, check, what]) => !text.startsWith(`${check}: ${what}`));
  else node.problems.push([event.Before, text.split(": ")[0], text.slice(text.indexOf(": ") + 2), "", ""]);
  node.health = Math.max(0, ...node.problems.map(([severity]) => (severity === "error" ? 2 : 1)));
}

/** The importance of an event: problems count more than their end. */
export function weight(event) {
  if (event.Kind === "finding") return event.After === "error" ? 2 : event.After ? 1 : 0;
  if (event.Kind === "path") return event.Text.includes("no fastdp") ? 1 : 0;
  if (event.Kind === "link") return event.After ? 0 : 2;
  return event.Kind === "peer" && event.Before ? 2 : 0;
}

const said = (event) =>
  make("span", { class: `long event ${HEALTH[weight(event)]}` }, `${["", "▲ ", "✕ "][weight(event)]}${event.Text}`);

/** A table of events, the newest first, for one selection or all nodes. */
export function eventTable(past, title, most = 300) {
  const rows = past.events.slice(-most).reverse();
  if (!rows.length) return make("p", {}, "Nothing happened that is known here.");
  return table(title, ["Time", "Node", "About", "What"], rows.map((event) => ({
    cells: [moment(event.At), event.NickName || event.Node, event.PeerNickName || event.Peer || "–",
      said(event)],
  })));
}

/** The latest events of a selection, as a list. */
export function history(past, about, most = 15) {
  const rows = past.events.filter(about).slice(-most).reverse();
  return rows.length ? [
    make("h3", {}, "What happened"),
    make("ul", { class: "history" }, rows.map((event) => make("li", {},
      make("time", { datetime: new Date(event.At * 1000).toISOString() }, moment(event.At)),
      ` ${event.NickName || event.Node}${event.PeerNickName && event.Kind !== "peer" ? ` to ${event.PeerNickName}` : ""}: `, said(event)))),
  ] : null;
}

/** The slider, with marks for events and a handle for the displayed time. Calls `show(time)`; null is the present. */
export class Slider {
  #marks = make("canvas", { "aria-hidden": "true" });
  #input = make("input", { type: "range", id: "when", min: 0, max: 1440, value: 1440, step: 1 });
  #text = make("output", { for: "when" }, "now");

  constructor(past, show) {
    this.past = past;
    this.#input.addEventListener("input", () => {
      const minutes = 1440 - Number(this.#input.value), time = minutes ? Date.now() / 1000 - (minutes / 1440) * past.seconds : null;
      this.#say(time);
      show(time);
    });
    this.element = make("div", { class: "slider" },
      make("label", { for: "when" }, "The mesh as it was in the last 24 hours"), this.#text,
      make("div", { class: "track" }, this.#marks, this.#input));
    new ResizeObserver(() => this.draw()).observe(this.element);
  }

  reset() {
    this.#input.value = 1440;
    this.#say(null);
  }

  #say(time) {
    const text = time ? `${moment(time)}, ${duration(Date.now() / 1000 - time)} ago` : "now";
    this.#text.textContent = text;
    this.#input.setAttribute("aria-valuetext", text);
  }

  draw() {
    const canvas = this.#marks, wide = canvas.clientWidth, high = canvas.clientHeight, scale = devicePixelRatio || 1;
    if (!wide) return;
    [canvas.width, canvas.height] = [wide * scale, high * scale];
    const pen = canvas.getContext("2d"), style = getComputedStyle(this.element), now = Date.now() / 1000;
    pen.scale(scale, scale);
    const slots = new Map();
    for (const event of this.past.events) {
      const slot = Math.round(((event.At - now) / this.past.seconds + 1) * (wide - 16) / 3);
      const found = slots.get(slot) ?? { count: 0, worst: 0 };
      slots.set(slot, { count: found.count + 1, worst: Math.max(found.worst, weight(event)) });
    }
    for (const [slot, { count, worst }] of slots) {
      const tall = Math.min(high, 4 + 4 * Math.log2(count + 1));
      pen.fillStyle = style.getPropertyValue(`--${worst ? HEALTH[worst] : "faint"}`);
      pen.fillRect(8 + slot * 3, high - tall, worst === 2 ? 3 : 2, tall);
    }
  }
}

export const banner = (time) => {
  byId("past").hidden = !time;
  if (time) byId("past-text").textContent = `This is the mesh as it was on ${moment(time)}. Round trips and traffic are known of now alone.`;
};
