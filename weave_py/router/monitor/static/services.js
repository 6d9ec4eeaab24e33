// The service map: workloads, and the observed flows between them. It is loaded when its view is first opened.

import { create, createSvg, formatCount, formatDuration, renderBadge } from "./dom.js";
import { BOX, layOutGraph } from "./layers.js";

const POLL_MS = 10000, MAX_BOXES = 60, MAX_ADDRESSES = 8, MAX_LISTED = 50;
// A label of more characters than fit is set narrower, and then shortened.
const FITTING_LABEL = 16, MAX_LABEL = 22, NARROW = { textLength: BOX.width - 12, lengthAdjust: "spacingAndGlyphs" };
const DENIED = 1, PROTOCOLS = { 1: "ICMP", 6: "TCP", 17: "UDP", 58: "ICMPv6", 132: "SCTP" };
// By severity, which is also the health state of a badge.
const STATES = ["allowed", "audited", "denied"], MARKS = ["", "▲", "✕"];
const OUTSIDE = { id: "outside", title: "outside", subtitle: "many addresses", text: "outside" };

function formatAddress(hex) {
  if (hex.length === 8) return hex.match(/../g).map((byte) => parseInt(byte, 16)).join(".");
  return new URL(`http://[${hex.match(/..../g).join(":")}]`).hostname.slice(1, -1);
}

function decodeEndpoint(row) {
  const [kind, namespace, name, labels, hex] = row, address = hex && formatAddress(hex), isNode = kind === "node";
  // Both aliases of a cluster share one box.
  if (kind === "cluster") return { id: `cluster ${name}`, namespace, text: `cluster:${name}`, title: name, subtitle: "cluster" };
  const text = kind === "workload" ? `${namespace}/${name}` : isNode ? `node:${name} (${address})` : address || kind;
  // All addresses of a node share one box.
  const id = JSON.stringify(isNode ? [kind, name] : row), isOutside = !namespace && !isNode;
  return { id, namespace, labels, text, isOutside, title: name || address || kind, subtitle: namespace || (isNode ? "node" : "outside") };
}

/** Decode the table of docs/protocol/flows.md. */
function decodeFlows(table) {
  const endpoints = table.endpoints.map(decodeEndpoint);
  return table.flows.map(([from, to, protocol, port, flags, count, , last, address, , , names, rule, auditRule]) => {
    const denied = flags & DENIED, name = PROTOCOLS[protocol] ?? `protocol ${protocol}`, target = endpoints[to];
    return {
      source: endpoints[from], count, last, rule, auditRule, denied,
      destination: names.length && target.isOutside ? { ...target, id: `name ${names[0]}`, title: names[0], text: `${names[0]} (${target.text})` } : target,
      port: port ? `${[port].flat().join("-")}/${name}${address.length > 8 ? " (IPv6)" : ""}` : name,
      severity: denied ? 2 : auditRule ? 1 : 0,
    };
  });
}

/** Group flows into boxes and arrows. Beyond the limit, the boxes with the fewest problems and flows are left out. */
function buildGraph(flows) {
  const addresses = new Set(flows.flatMap((flow) => [flow.source, flow.destination]).filter((end) => end.isOutside).map((end) => end.id));
  const boxes = new Map(), arrows = new Map();
  for (const flow of flows) {
    const [from, to] = [flow.source, flow.destination].map((end) => {
      const shown = end.isOutside && addresses.size > MAX_ADDRESSES ? OUTSIDE : end;
      if (!boxes.has(shown.id)) boxes.set(shown.id, { ...shown, flows: [], severity: 0 });
      return boxes.get(shown.id);
    });
    const id = `${from.id} ${to.id}`;
    if (!arrows.has(id)) arrows.set(id, { id, from, to, text: `${from.text} → ${to.text}`, flows: [], severity: 0 });
    for (const item of new Set([from, to, arrows.get(id)])) {
      item.flows.push(flow);
      item.severity = Math.max(item.severity, flow.severity);
    }
  }
  const kept = new Set([...boxes.values()].sort((a, b) => b.severity - a.severity || b.flows.length - a.flows.length).slice(0, MAX_BOXES));
  return {
    boxes: [...boxes.values()].filter((box) => kept.has(box)),
    arrows: [...arrows.values()].filter((arrow) => kept.has(arrow.from) && kept.has(arrow.to)),
    hidden: boxes.size - kept.size,
  };
}

const shorten = (text) => (text.length > MAX_LABEL ? `${text.slice(0, MAX_LABEL - 1)}…` : text);

function renderFlow(flow, withEnds) {
  const verdict = flow.auditRule ? `would be ${flow.denied ? "allowed" : "denied"}` : STATES[flow.severity];
  return create("li", {},
    withEnds && create("p", {}, `${flow.source.text} → ${flow.destination.text}`),
    create("p", {}, renderBadge(flow.severity, verdict), " ", create("strong", {}, flow.port),
      `, ${formatCount(flow.count, "time")}, last ${formatDuration(Date.now() / 1000 - flow.last)} ago`),
    create("p", {}, "Rule: ", create("code", {}, flow.rule || "unknown: the policies changed meanwhile")),
    flow.auditRule && create("p", {}, "Audit: ", create("code", {}, flow.auditRule)));
}

const renderMore = (total) => total > MAX_LISTED && create("p", {}, `and ${(total - MAX_LISTED).toLocaleString("en")} more`);

/** The map is `element`. Calls `changed()` when `renderDetails()` has something new. */
export class ServiceMap {
  #filter = create("select", { id: "namespace", onchange: () => this.#draw() });
  #picture = create("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": "Service map" });
  #flows = null;
  #nodes = [];
  #problem = "";
  #graph = buildGraph([]);
  #selected = null;
  #timer = 0;

  constructor(changed) {
    this.changed = changed;
    document.head.append(create("link", { rel: "stylesheet", href: "ui/services.css" }));
    this.element = create("div", { class: "services" },
      create("p", {}, create("label", { for: "namespace" }, "Namespace "), this.#filter),
      this.#picture,
      create("div", { class: "legend" }, create("ul", {}, ["allowed", "▲ would be denied", "✕ denied"].map((text, severity) =>
        create("li", {}, create("span", { class: `line ${STATES[severity]}` }), text)))));
    this.#draw();
  }

  /** Fetch the flows, and repeat that for as long as the map is shown. */
  async poll() {
    clearTimeout(this.#timer);
    try {
      const response = await fetch("flows");
      if (response.ok) {
        const table = await response.json();
        [this.#flows, this.#nodes, this.#problem] = [decodeFlows(table), table.nodes, ""];
      } else {
        this.#problem = response.status === 404
          ? "This port shows no flows, since anybody can reach it. Open the web UI with 'kubectl weave ui'."
          : `The router refuses: ${await response.text()}`;
      }
    } catch {
      this.#problem = "The router does not answer.";
    }
    this.#draw();
    const pollIfShown = () => {
      if (!this.element.isConnected) return;
      if (document.hidden) this.#timer = setTimeout(pollIfShown, POLL_MS);
      else this.poll();
    };
    clearTimeout(this.#timer);
    // A query costs more in a large cluster, and is then repeated less often.
    this.#timer = setTimeout(pollIfShown, POLL_MS + 2 * (this.#flows?.length ?? 0));
  }

  #draw() {
    const flows = this.#flows ?? [], chosen = this.#filter.value;
    const namespaces = ["", ...new Set(flows.flatMap((flow) => [flow.source.namespace, flow.destination.namespace]).filter(Boolean).sort())];
    if (String([...this.#filter.options].map((option) => option.value)) !== String(namespaces) || !this.#filter.length) {
      this.#filter.replaceChildren(...namespaces.map((name) => create("option", { value: name, selected: name === chosen }, name || "all")));
    }
    const namespace = this.#filter.value;
    this.#graph = buildGraph(flows.filter((flow) => !namespace || [flow.source.namespace, flow.destination.namespace].includes(namespace)));
    const focused = this.#picture.contains(document.activeElement) && document.activeElement.dataset.key;
    this.#picture.replaceChildren(this.#problem || !flows.length ? create("p", {}, this.#describeAbsence()) : this.#renderGraph());
    if (focused) [...this.#picture.querySelectorAll("[data-key]")].find((item) => item.dataset.key === focused)?.focus();
    this.changed();
  }

  #describeAbsence() {
    if (this.#problem || !this.#flows) return this.#problem || "Querying all nodes …";
    return this.#nodes.length ? "No flows have been observed." : "No node counts flows: weave-npc runs on Kubernetes.";
  }

  #select(id) {
    this.#selected = id === this.#selected ? null : id;
    this.#draw();
  }

  #renderGraph() {
    const { boxes, arrows } = this.#graph, { width, height, places, routes } = layOutGraph(boxes, arrows);
    const renderItem = (item, classes, label, ...children) => {
      const attributes = { class: classes, role: "button", tabindex: 0, "data-key": item.id, "aria-pressed": item.id === this.#selected };
      const group = createSvg("g", attributes, createSvg("title", {}, label), ...children);
      group.addEventListener("click", () => this.#select(item.id));
      group.addEventListener("keydown", (event) => {
        if (![" ", "Enter"].includes(event.key)) return;
        event.preventDefault();
        this.#select(item.id);
      });
      return group;
    };
    const renderArrow = (arrow) => {
      const { path, head, middle: [x, y] } = routes.get(arrow), isNear = [arrow.from.id, arrow.to.id].includes(this.#selected);
      const label = `${arrow.text}: ${["allowed", "would be denied", "denied"][arrow.severity]}`;
      return renderItem(arrow, `arrow ${STATES[arrow.severity]}${isNear ? " near" : ""}`, label,
        createSvg("path", { class: "target", d: path }), createSvg("path", { class: "stroke", d: path }), createSvg("path", { class: "head", d: head }),
        ...(arrow.severity ? [createSvg("circle", { cx: x, cy: y, r: 9 }), createSvg("text", { x, y: y + 4 }, MARKS[arrow.severity])] : []));
    };
    const renderBox = (box) => {
      const { x, y } = places.get(box), middle = x + BOX.width / 2;
      return renderItem(box, box.namespace ? "box" : "box other", box.text,
        createSvg("rect", { x, y, width: BOX.width, height: BOX.height, rx: 7 }),
        createSvg("text", { x: middle, y: y + 20, ...(box.title.length > FITTING_LABEL && NARROW) }, shorten(box.title)),
        createSvg("text", { x: middle, y: y + 36, class: "subtitle" }, shorten(box.subtitle)));
    };
    const svg = createSvg("svg", { viewBox: `0 0 ${width} ${height}`, role: "group" },
      ...[...arrows].sort((a, b) => a.severity - b.severity).map(renderArrow), ...boxes.map(renderBox));
    // It shrinks to fit, as far as its text stays legible.
    Object.assign(svg.style, { maxWidth: `${width}px`, minWidth: `${0.7 * width}px` });
    return svg;
  }

  /** The flows of the selected workload or arrow with their rules, or else a summary. */
  renderDetails() {
    const { boxes, arrows } = this.#graph, item = [...boxes, ...arrows].find((candidate) => candidate.id === this.#selected);
    if (!item) return this.#renderSummary();
    const flows = [...item.flows].sort((a, b) => b.severity - a.severity), labels = Object.entries(item.labels ?? {});
    const withEnds = !item.from || !item.from.namespace || !item.to.namespace;
    return [
      create("h2", {}, item.text),
      labels.length > 0 && create("p", {}, create("code", {}, labels.map((label) => label.join("=")).join(", "))),
      create("ul", { class: "problems" }, flows.slice(0, MAX_LISTED).map((flow) => renderFlow(flow, withEnds))),
      renderMore(flows.length),
    ];
  }

  #renderSummary() {
    const { boxes, arrows, hidden } = this.#graph, marked = arrows.filter((arrow) => arrow.severity).sort((a, b) => b.severity - a.severity);
    const gaps = this.#nodes.filter((node) => node.problem || node.allowed_lost || node.denied_lost);
    const flowCount = arrows.reduce((sum, arrow) => sum + arrow.flows.length, 0);
    return [
      create("h2", {}, "Observed flows"),
      boxes.length > 0 && create("p", {}, `${formatCount(flowCount, "flow")} between ${formatCount(boxes.length, "endpoint")}. Select an arrow or a workload to see ports and rules.`),
      hidden > 0 && create("p", { class: "finding" }, `${formatCount(hidden, "further endpoint")} did not fit: select a namespace, or use 'weave npc flows'.`),
      gaps.slice(0, MAX_LISTED).map((node) => create("p", { class: "finding" },
        node.problem ? `Flows of ${node.node} are missing: ${node.problem}.` : `${node.node} overflowed, and lost some flows.`)),
      create("ul", { class: "problems" }, marked.slice(0, MAX_LISTED).map((arrow) => create("li", {},
        renderBadge(arrow.severity, arrow.severity === 2 ? "denied" : "would be denied"), " ",
        create("button", { type: "button", class: "link", "data-key": arrow.id, onclick: () => this.#select(arrow.id) }, arrow.text)))),
      renderMore(marked.length),
    ];
  }
}
