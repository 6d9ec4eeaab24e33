// Events of all nodes, and past states of the mesh, which are computed by undoing later events.

import { HEALTH, byId, formatDuration, create, renderTable, words } from "./dom.js";

const DAY_S = 86400, POLL_MS = 15000, OVERLAP_S = 15, SAME_EVENT_S = 0.5;
const clock = new Intl.DateTimeFormat(undefined, { weekday: "short", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
export const formatTime = (seconds) => clock.format(seconds * 1000);

/** The events, polled at intervals. Calls `changed()` if there are new ones. */
export class EventHistory {
  events = [];
  seconds = DAY_S;
  #lastSeen = new Map();
  #polledAt = 0;

  constructor(changed) {
    this.changed = changed;
    this.#poll();
  }

  async #poll() {
    // The first request fetches all events, and later ones only the new events.
    const now = Date.now() / 1000, seconds = this.#polledAt ? Math.ceil(now - this.#polledAt) + OVERLAP_S : this.seconds;
    try {
      const response = await fetch(`events?seconds=${seconds}`);
      if (response.ok) {
        this.#addEvents((await response.json()).Events);
        this.#polledAt = now;
      }
    } catch {
      // The router does not answer; the header already shows that.
    }
    setTimeout(() => this.#poll(), document.hidden ? 4 * POLL_MS : POLL_MS);
  }

  #addEvents(rows) {
    const fresh = rows.filter((row) => {
      // Clock skew is measured for each request, so the same event may arrive with a slightly different time.
      const key = [row.Node, row.Kind, row.Peer, row.Text].join("\n"), before = this.#lastSeen.get(key) ?? 0;
      if (row.At <= before + SAME_EVENT_S) return false;
      this.#lastSeen.set(key, row.At);
      return true;
    });
    if (!fresh.length) return;
    const begin = Date.now() / 1000 - this.seconds;
    this.events = [...this.events, ...fresh].filter((row) => row.At > begin).sort((a, b) => a.At - b.At);
    this.changed();
  }

  /** The state of the mesh at a past time. */
  rewind(mesh, time) {
    const past = mesh.copy(), numbers = new Map([...past.nodes.values()].map((node) => [node.name, node.i]));
    past.now = time;
    for (const event of [...this.events].reverse()) {
      if (event.At <= time) break;
      const node = numbers.get(event.Node), peer = numbers.get(event.Peer);
      if (event.Kind === "peer" && event.After && event.Peer !== mesh.self) {
        past.nodes.delete(peer);
      } else if (event.Kind === "peer" && event.Before && peer === undefined) {
        numbers.set(event.Peer, past.addNode(event.Peer, event.Before));
      } else if (event.Kind === "finding" && past.nodes.has(node)) {
        undoFinding(past.nodes.get(node), event);
      } else if (["link", "path", "mtu"].includes(event.Kind) && node !== undefined && peer !== undefined) {
        past.setLink(node, peer, parseLinkState(event.Before));
      }
    }
    return past;
  }
}

function parseLinkState(json) {
  if (!json) return null;
  const [state, path, reason, mtu, encryption, nat] = JSON.parse(json), works = state === "established";
  return { health: works ? (reason ? 1 : 0) : 2, path: works ? path : "none", reason, mtu, encryption, nat };
}

function undoFinding(node, event) {
  const text = event.Text.replace(/^no longer /, "");
  if (event.After) node.problems = node.problems.filter(([, check, what]) => !text.startsWith(`${check}: ${what}`));
  else node.problems.push([event.Before, text.split(": ")[0], text.slice(text.indexOf(": ") + 2), "", ""]);
  node.health = Math.max(0, ...node.problems.map(([severity]) => (severity === "error" ? 2 : 1)));
}

/** The severity of an event, as a health state. A problem's resolution has none. */
export function rateSeverity(event) {
  if (event.Kind === "finding") return event.After === "error" ? 2 : event.After ? 1 : 0;
  if (event.Kind === "relay") return event.After ? 1 : 0;
  if (event.Kind === "path") return /: no (?!reason left)|over TCP/.test(event.Text) ? 1 : 0;
  if (event.Kind === "link") return event.After ? 0 : 2;
  return event.Kind === "peer" && event.Before ? 2 : 0;
}

const renderEventText = (event) =>
  create("span", { class: `long event ${HEALTH[rateSeverity(event)]}` }, `${["", "▲ ", "✕ "][rateSeverity(event)]}${event.Text}`);

/** A table of events, the newest first, for one selection or all nodes. */
export function renderEventTable(past, title, limit = 300) {
  const rows = past.events.slice(-limit).reverse();
  if (!rows.length) return create("p", {}, "No events have been recorded.");
  return renderTable(title, ["Time", words.Node, "Peer", "Event"], rows.map((event) => ({
    cells: [formatTime(event.At), event.NickName || event.Node, event.PeerNickName || event.Peer || "–",
      renderEventText(event)],
  })));
}

/** The latest events of a selection, as a list. */
export function renderHistory(past, matches, limit = 15) {
  const rows = past.events.filter(matches).slice(-limit).reverse();
  return rows.length ? [
    create("h3", {}, "Recent events"),
    create("ul", { class: "history" }, rows.map((event) => create("li", {},
      create("time", { datetime: new Date(event.At * 1000).toISOString() }, formatTime(event.At)),
      ` ${event.NickName || event.Node}${event.PeerNickName && event.Kind !== "peer" ? ` to ${event.PeerNickName}` : ""}: `, renderEventText(event)))),
  ] : null;
}

/** The slider, with marks for events and a handle for the displayed time. Calls `show(time)`; null is the present. */
export class TimeSlider {
  #marks = create("canvas", { "aria-hidden": "true" });
  #input = create("input", { type: "range", id: "when", min: 0, max: 1440, value: 1440, step: 1 });
  #text = create("output", { for: "when" }, "now");

  constructor(past, show) {
    this.past = past;
    this.#input.addEventListener("input", () => {
      const minutes = 1440 - Number(this.#input.value), time = minutes ? Date.now() / 1000 - (minutes / 1440) * past.seconds : null;
      this.#updateLabel(time);
      show(time);
    });
    this.element = create("div", { class: "slider" },
      create("label", { for: "when" }, "History of the last 24 hours"), this.#text,
      create("div", { class: "track" }, this.#marks, this.#input));
    new ResizeObserver(() => this.draw()).observe(this.element);
  }

  reset() {
    this.#input.value = 1440;
    this.#updateLabel(null);
  }

  #updateLabel(time) {
    const text = time ? `${formatTime(time)}, ${formatDuration(Date.now() / 1000 - time)} ago` : "now";
    this.#text.textContent = text;
    this.#input.setAttribute("aria-valuetext", text);
  }

  draw() {
    const canvas = this.#marks, width = canvas.clientWidth, height = canvas.clientHeight, scale = devicePixelRatio || 1;
    if (!width) return;
    [canvas.width, canvas.height] = [width * scale, height * scale];
    const ctx = canvas.getContext("2d"), style = getComputedStyle(this.element), now = Date.now() / 1000;
    ctx.scale(scale, scale);
    const slots = new Map();
    for (const event of this.past.events) {
      const slot = Math.round(((event.At - now) / this.past.seconds + 1) * (width - 16) / 3);
      const previous = slots.get(slot) ?? { count: 0, worst: 0 };
      slots.set(slot, { count: previous.count + 1, worst: Math.max(previous.worst, rateSeverity(event)) });
    }
    for (const [slot, { count, worst }] of slots) {
      const barHeight = Math.min(height, 4 + 4 * Math.log2(count + 1));
      ctx.fillStyle = style.getPropertyValue(`--${worst ? HEALTH[worst] : "muted"}`);
      ctx.fillRect(8 + slot * 3, height - barHeight, worst === 2 ? 3 : 2, barHeight);
    }
  }
}

export const updateBanner = (time) => {
  byId("past").hidden = !time;
  if (time) byId("past-text").textContent = `This is the mesh as it was on ${formatTime(time)}. Round-trip times and traffic are only available live.`;
};
