// The mesh as a picture: nodes on a circle, with links across it. Problems are drawn last, with broad lines and signs.

import { HEALTH, byId, count, make, milliseconds, octets } from "./dom.js";

// With more links than this, only the important ones are drawn.
const ALL_LINKS = 1300, MOST_LINKS = 200, MOST_LABELS = 48, MOST_FIGURES = 6, TURN = 2 * Math.PI;
const MOST_MOVING = 60, still = matchMedia("(prefers-reduced-motion: reduce)");
const order = new Intl.Collator("en", { numeric: true }).compare;

/** Calls `pick(selection)` with {node}, {link: [one, other]} or null. */
export class Picture {
  #canvas = make("canvas", { tabindex: 0, role: "img", "aria-describedby": "keys" });
  #tip = make("div", { class: "tip", hidden: true });
  #note = make("span");
  #places = new Map();
  #drawn = [];
  #mesh = null;
  #selected = null;
  #route = [];
  #hover = null;
  #moving = make("canvas", { "aria-hidden": "true" });
  #written = [];
  #signs = [];
  #pick;

  constructor(pick) {
    this.#pick = pick;
    this.frame = make("div", { class: "picture" }, this.#canvas, this.#moving, this.#tip);
    this.element = make("div", { class: "map" }, this.frame, make("div", { class: "legend" }, legend(), this.#note),
      make("p", { id: "keys", class: "unseen" }, "Arrow keys go from node to node, Enter opens one, Escape closes it."));
    new ResizeObserver(() => this.draw()).observe(this.frame);
    setInterval(() => this.#move(), 60);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.draw());
    this.#canvas.addEventListener("pointermove", (event) => this.#point(this.#find(event), event));
    this.#canvas.addEventListener("pointerleave", () => this.#point(null));
    this.#canvas.addEventListener("click", (event) => pick(this.#find(event)));
    this.#canvas.addEventListener("keydown", (event) => this.#key(event));
  }

  /** Draw a mesh, with a selection, and optionally a path of packets from node to node. */
  show(mesh, selected, route = []) {
    [this.#mesh, this.#selected, this.#route] = [mesh, selected, route];
    this.draw();
  }

  draw() {
    const mesh = this.#mesh, canvas = this.#canvas, wide = this.frame.clientWidth;
    if (!mesh || !wide) return;
    const high = Math.max(280, this.frame.clientHeight), scale = devicePixelRatio || 1;
    if (canvas.width !== Math.round(wide * scale) || canvas.height !== Math.round(high * scale)) {
      [canvas.width, canvas.height] = [Math.round(wide * scale), Math.round(high * scale)];
      [canvas.style.width, canvas.style.height] = [`${wide}px`, `${high}px`];
    }
    const pen = canvas.getContext("2d"), style = getComputedStyle(this.element);
    const colour = Object.fromEntries(["text", "faint", "accent", "ground", ...HEALTH].map((name) =>
      [name, style.getPropertyValue(`--${name}`)]));
    pen.setTransform(scale, 0, 0, scale, 0, 0);
    pen.clearRect(0, 0, wide, high);
    pen.font = `13px ${style.fontFamily}`;
    this.#arrange(mesh, wide, high, pen);
    const all = mesh.scan(ALL_LINKS), scan = all.all > ALL_LINKS ? { ...all, shown: all.shown.slice(0, MOST_LINKS) } : all;
    this.#note.textContent = scan.shown.length < scan.all
      ? `Drawn: the ${scan.shown.length} worst and busiest of ${count(scan.all, "link")}.` : "";
    this.#links(pen, colour, scan);
    this.#nodes(pen, colour);
    // Above the nodes, which are close together in a large mesh. The worst are drawn last.
    for (const [x, y, health] of this.#signs.reverse()) sign(pen, colour, x, y, health, this.#scale());
    canvas.setAttribute("aria-label", `${count(mesh.nodes.size, "node")} on a circle and ${count(scan.all, "link")}: ` +
      `${scan.counts[2]} broken, ${scan.counts[1]} poor`);
  }

  #arrange(mesh, wide, high, pen) {
    const numbers = [...mesh.nodes.keys()].sort((a, b) => order(mesh.label(a), mesh.label(b)));
    const labelled = numbers.length <= MOST_LABELS;
    const longest = labelled ? Math.max(0, ...numbers.map((one) => pen.measureText(short(mesh.label(one))).width)) : 70;
    // Two nodes are drawn side by side, which is easier to read.
    const begin = numbers.length === 2 ? Math.PI : -TURN / 4, down = Math.max(60, high / 2 - 36);
    const radius = [Math.max(60, Math.min(wide / 2 - Math.min(longest, wide / 5) - 26, numbers.length > 12 ? down : down * 1.4)), down];
    this.size = Math.max(2.5, Math.min(10, (TURN * Math.min(...radius)) / Math.max(1, numbers.length) / 5));
    const angles = numbers.map((_, place) => begin + (TURN * place) / numbers.length);
    // Three nodes do not fill their circle, so the picture is stretched.
    const [top, bottom] = [Math.min(...angles.map(Math.sin)), Math.max(...angles.map(Math.sin))];
    const spread = bottom - top > 0.5 ? 2 / (bottom - top) : 1, shift = bottom - top > 0.5 ? (bottom + top) / 2 : 0;
    this.#places = new Map(numbers.map((one, place) => {
      const angle = angles[place];
      return [one, {
        x: wide / 2 + radius[0] * Math.cos(angle), y: high / 2 + radius[1] * spread * (Math.sin(angle) - shift), angle,
      }];
    }));
  }

  #links(pen, colour, scan) {
    const mesh = this.#mesh, selected = this.#selected, chosen = selected?.link;
    this.#drawn = scan.shown.map(({ one, other }) => mesh.link(one, other));
    // If a path is displayed, only its links are emphasized.
    const own = this.#route.length ? undefined : selected?.node;
    if (own !== undefined && scan.all > scan.shown.length) {
      for (const other of mesh.nodes.keys()) {
        const link = other !== own && mesh.link(Math.min(own, other), Math.max(own, other));
        if (link) this.#drawn.unshift(link);
      }
    }
    if (chosen && !this.#drawn.some((link) => link.one === chosen[0] && link.other === chosen[1])) {
      const link = mesh.link(...chosen);
      if (link) this.#drawn.unshift(link);
    }
    // If most links have the same problem, it is not emphasized.
    const common = scan.counts[1] > 40 && scan.counts[1] > scan.all / 3;
    const quiet = Math.max(0.25, Math.min(1, 9 / Math.sqrt(scan.all + 1)));
    const broad = this.#places.size > 12 ? 0.6 : 1.3;
    pen.lineCap = "round";
    for (const link of [...this.#drawn].reverse()) {
      const [from, to] = [this.#places.get(link.one), this.#places.get(link.other)];
      const near = link.one === own || link.other === own;
      const picked = chosen && link.one === chosen[0] && link.other === chosen[1];
      const loud = link.health === 2 || (link.health === 1 && !common);
      const busy = Math.max(0, Math.min(6, broad * Math.log10(Math.max(1, (link.in + link.out) / 1e4))));
      pen.globalAlpha = picked || near || (loud && !selected) ? 1 : selected ? quiet / 3 : busy ? Math.max(quiet, this.#places.size > MOST_LABELS ? 0.25 : 0.45) : quiet;
      pen.strokeStyle = link.health ? colour[HEALTH[link.health]] : busy || near || picked ? colour.accent : colour.well;
      pen.lineWidth = (picked ? 4 : link.health === 2 ? 3 : loud ? 2.2 : near ? 1.6 : 1) + busy;
      // The line shows the data path: solid for the kernel, dashed for user space, dotted for none.
      pen.setLineDash(link.health === 2 ? [1, 7] : link.path === "sleeve" ? [8, 6] : []);
      pen.beginPath();
      pen.moveTo(from.x, from.y);
      pen.lineTo(to.x, to.y);
      pen.stroke();
    }
    this.#ways(pen, colour);
    pen.setLineDash([]);
    pen.globalAlpha = 1;
    const figures = this.#places.size <= MOST_FIGURES;
    [this.#written, this.#signs] = [[], []];
    for (const link of this.#drawn.filter((one) => {
      const near = !selected || [one.one, one.other].includes(own) || (chosen && one.one === chosen[0] && one.other === chosen[1]);
      return figures || (near && (one.health === 2 || (one.health && !common)));
    }).slice(0, 60)) {
      const [from, to] = [this.#places.get(link.one), this.#places.get(link.other)];
      const x = (from.x + to.x) / 2, y = (from.y + to.y) / 2;
      if (figures) {
        const text = link.health === 2 ? "broken" : [link.trip && milliseconds(link.trip), octets(link.in + link.out)].filter(Boolean).join(" · ");
        const at = (share) => [from.x + (to.x - from.x) * share, from.y + (to.y - from.y) * share + (link.health ? 24 : 0)];
        // In the middle of the link, or next to it if another sign is there.
        [0.5, 0.72, 0.28].some((share) => this.#write(pen, colour, text, ...at(share)));
      }
      if (link.health) this.#signs.push([x, y, link.health]);
    }
  }

  /** Show traffic as moving dots; more dots mean more traffic. */
  #move() {
    const wide = this.frame.clientWidth, high = this.#canvas.clientHeight, canvas = this.#moving, scale = devicePixelRatio || 1;
    if (!wide || document.hidden || still.matches) return;
    const busy = this.#selected ? [] : this.#drawn.filter((link) => link.in + link.out);
    if (!busy.length && canvas.dataset.empty) return;
    if (canvas.width !== Math.round(wide * scale) || canvas.height !== Math.round(high * scale)) {
      [canvas.width, canvas.height] = [Math.round(wide * scale), Math.round(high * scale)];
      [canvas.style.width, canvas.style.height] = [`${wide}px`, `${high}px`];
    }
    const pen = canvas.getContext("2d"), now = performance.now() / 4000;
    pen.setTransform(scale, 0, 0, scale, 0, 0);
    pen.clearRect(0, 0, wide, high);
    canvas.dataset.empty = busy.length > MOST_MOVING || !busy.length ? "yes" : "";
    if (canvas.dataset.empty) return;
    const style = getComputedStyle(this.frame);
    [pen.fillStyle, pen.strokeStyle, pen.lineWidth] = [style.getPropertyValue("--accent"), style.getPropertyValue("--ground"), 1.5];
    for (const link of busy) {
      for (const [from, to, rate] of [[link.one, link.other, link.out], [link.other, link.one, link.in]]) {
        const [a, b] = [this.#places.get(from), this.#places.get(to)], dots = rate ? 1 + Math.min(4, Math.floor(Math.log10(rate / 1000 + 1))) : 0;
        if (!a || !b) continue;
        for (let dot = 0; dot < dots; dot++) {
          const share = (now + dot / dots + (from * 7 + to * 3) / 10) % 1, size = Math.hypot(b.x - a.x, b.y - a.y) || 1;
          // In a small mesh, figures are displayed in the middle of links.
          if (this.#places.size <= MOST_FIGURES && Math.abs(share - 0.5) * size < 75) continue;
          // Each direction is drawn on its own side of the line.
          const [x, y] = [a.x + (b.x - a.x) * share - (6 * (b.y - a.y)) / size, a.y + (b.y - a.y) * share + (6 * (b.x - a.x)) / size];
          pen.beginPath();
          pen.arc(x, y, 3.5, 0, TURN);
          pen.fill();
          pen.stroke();
        }
      }
    }
  }

  /** Signs are smaller where nodes are, but stay legible. */
  #scale() {
    return Math.max(0.65, Math.min(1, this.size / 6));
  }

  #write(pen, colour, text, x, y) {
    const half = pen.measureText(text).width / 2 + 7;
    if (this.#written.some(([left, top]) => Math.abs(left - x) < 2 * half && Math.abs(top - y) < 22)) return false;
    this.#written.push([x, y]);
    pen.fillStyle = colour.ground;
    pen.fillRect(x - half, y - 11, 2 * half, 22);
    pen.fillStyle = colour.faint;
    [pen.textAlign, pen.textBaseline] = ["center", "middle"];
    pen.fillText(text, x, y);
    return true;
  }

  #ways(pen, colour) {
    pen.setLineDash([]);
    pen.globalAlpha = 1;
    pen.strokeStyle = colour.accent;
    pen.lineWidth = 5;
    pen.beginPath();
    for (const [step, one] of this.#route.entries()) {
      const place = this.#places.get(one);
      if (place) pen[step ? "lineTo" : "moveTo"](place.x, place.y);
    }
    pen.stroke();
  }

  #nodes(pen, colour) {
    const mesh = this.#mesh, selected = this.#selected?.node, size = this.size;
    const all = this.#places.size <= MOST_LABELS, { fontFamily: family } = getComputedStyle(this.element), boxes = [];
    let ill = 0;
    const chosen = (one) => one === selected || this.#route.includes(one);
    // What is drawn later lies above, and a label without room is left out, so those of a chosen link come first.
    const rank = ([one]) => 3 * chosen(one) + mesh.nodes.get(one).health - 3 * Boolean(this.#selected?.link?.includes(one));
    for (const [one, { x, y, angle }] of [...this.#places].sort((a, b) => rank(a) - rank(b))) {
      const node = mesh.nodes.get(one), picked = chosen(one);
      pen.beginPath();
      pen.arc(x, y, size + (picked ? 4 : 0), 0, TURN);
      pen.fillStyle = node.health ? colour[HEALTH[node.health]] : node.tells ? colour.accent : colour.ground;
      pen.strokeStyle = picked ? colour.text : node.tells ? colour.ground : colour.faint;
      pen.lineWidth = picked ? 3 : 2;
      pen.fill();
      pen.stroke();
      if (node.health) sign(pen, colour, x, y, node.health, this.#scale());
      const end = this.#selected?.link?.includes(one);
      const named = all || picked || end || one === this.#hover?.node || (node.health && ill++ < 12);
      if (!named) continue;
      const [across, down] = [Math.cos(angle), Math.sin(angle)], text = short(mesh.label(one));
      pen.fillStyle = colour.text;
      pen.font = `${picked || end || node.health ? "600 " : ""}13px ${family}`;
      const width = pen.measureText(text).width, off = Math.max(size, node.health ? 6 : 0) + 8;
      // The label touches its node at every position on the circle.
      const left = x + off * across - width / 2 + (across * width) / 2, middle = y + (off + 4) * down;
      const box = [left, middle - 7, left + width, middle + 7];
      const hit = boxes.some((other) => box[0] < other[2] && other[0] < box[2] && box[1] < other[3] && other[1] < box[3]);
      if (hit && !picked && !end) continue;
      boxes.push(box);
      [pen.textAlign, pen.textBaseline] = ["left", "middle"];
      pen.fillText(text, left, middle);
    }
  }

  #find(event) {
    const box = this.#canvas.getBoundingClientRect(), x = event.clientX - box.left, y = event.clientY - box.top;
    let best = null, nearest = Math.max(14, this.size + 6);
    for (const [node, place] of this.#places) {
      const far = Math.hypot(place.x - x, place.y - y);
      if (far < nearest) [best, nearest] = [{ node }, far];
    }
    if (best) return best;
    nearest = 8;
    for (const link of this.#drawn) {
      const far = distance(x, y, this.#places.get(link.one), this.#places.get(link.other)) - link.health * 2;
      if (far < nearest) [best, nearest] = [{ link: [link.one, link.other] }, far];
    }
    return best;
  }

  #point(found, event) {
    const mesh = this.#mesh, before = JSON.stringify(this.#hover);
    this.#hover = found;
    this.#canvas.classList.toggle("over", Boolean(found));
    this.#tip.hidden = !found;
    if (found) {
      this.#tip.textContent = found.link ? `${mesh.label(found.link[0])} – ${mesh.label(found.link[1])}` : mesh.label(found.node);
      const box = this.frame.getBoundingClientRect();
      this.#tip.style.left = `${event.clientX - box.left + 14}px`;
      this.#tip.style.top = `${event.clientY - box.top + 14}px`;
    }
    if (before !== JSON.stringify(found) && this.#places.size > MOST_LABELS) this.draw();
  }

  #key(event) {
    const numbers = [...this.#places.keys()], at = numbers.indexOf(this.#selected?.node);
    const step = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
    if (step && numbers.length) {
      this.#pick({ node: numbers[at < 0 ? 0 : (at + step + numbers.length) % numbers.length] });
    } else if (event.key === "Escape") {
      this.#pick(null);
    } else if (event.key === "Enter") {
      byId("side").querySelector("h2")?.focus();
    } else {
      return;
    }
    event.preventDefault();
  }
}

const short = (text) => (text.length > 24 ? `${text.slice(0, 23)}…` : text);

function distance(x, y, from, to) {
  const [dx, dy] = [to.x - from.x, to.y - from.y];
  const along = Math.max(0, Math.min(1, ((x - from.x) * dx + (y - from.y) * dy) / (dx * dx + dy * dy || 1)));
  return Math.hypot(from.x + along * dx - x, from.y + along * dy - y);
}

/** A triangle for a poor state, a cross for a broken one, so that colour is not the only sign. */
function sign(pen, colour, x, y, health, scale) {
  pen.save();
  pen.translate(x, y);
  pen.scale(scale, scale);
  pen.fillStyle = colour[HEALTH[health]];
  pen.strokeStyle = colour.ground;
  pen.lineWidth = 2;
  pen.beginPath();
  if (health === 2) pen.arc(0, 0, 9, 0, TURN);
  else for (const turn of [0, 1, 2]) pen.lineTo(11 * Math.sin((turn * TURN) / 3), -10 * Math.cos((turn * TURN) / 3));
  pen.closePath();
  pen.stroke();
  pen.fill();
  pen.beginPath();
  const strokes = health === 2 ? [[-3, -3, 3, 3], [3, -3, -3, 3]] : [[0, -4, 0, 1], [0, 3.6, 0, 3.8]];
  for (const [a, b, c, d] of strokes) pen.moveTo(a, b), pen.lineTo(c, d);
  pen.stroke();
  pen.restore();
}

const legend = () => make("ul", { "aria-label": "Legend" },
  [["kernel", "in the kernel"], ["user", "in user space"], ["poor", "▲ not on its best path"], ["broken", "✕ broken"]]
    .map(([kind, text]) => make("li", {}, make("span", { class: `line ${kind}`, "aria-hidden": "true" }), text)));
