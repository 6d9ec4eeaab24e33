// Creates elements from values. Values are always inserted as text, never as markup.

/** The page's word for a peer's machine, plain and capitalised. */
export const words = { node: "host", Node: "Host" };

/** Create an element: `create("button", {class: "x", onclick: f}, "text", child)`. */
export function create(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name.startsWith("aria-")) element.setAttribute(name, value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** Create an SVG element. */
export function createSvg(name, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

export const byId = (id) => document.getElementById(id);

/** Replace the contents of an element unless they are equal, so that the focus and the text selection survive. */
export function replaceContent(element, ...children) {
  const rendered = create("div", {}, ...children);
  if (rendered.innerHTML !== element.innerHTML || element.dataset.busy) {
    const focused = element.contains(document.activeElement) ? document.activeElement.dataset.key : null;
    element.replaceChildren(...rendered.childNodes);
    if (focused) [...element.querySelectorAll("[data-key]")].find((candidate) => candidate.dataset.key === focused)?.focus();
  }
}

/** A table with a caption. A row is {cells, key, action}. A click on the first cell calls the action. */
export function renderTable(caption, headings, rows) {
  return create("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": caption },
    create("table", {},
      create("caption", {}, caption),
      create("thead", {}, create("tr", {}, headings.map((heading) => create("th", { scope: "col" }, heading)))),
      create("tbody", {}, rows.map(({ cells: [first, ...others], key, action }) =>
        create("tr", {},
          create("th", { scope: "row" },
            action ? create("button", { type: "button", class: "link", "data-key": key, onclick: action }, first) : first),
          others.map((cell) => create("td", {}, cell)))))));
}

// Where a data path runs. One that is not listed here is described by its name.
export const PATH_LOCATIONS = { fastdp: "in the kernel", sleeve: "in user space", tcp: "over TCP" };

/** How frames pass between the ends of a link. */
export function describeKind(link) {
  if (link.via) return `relayed via ${link.via}`;
  if (link.health === 2) return "none";
  return link.nat === "punched" ? "hole-punched" : link.path === "tcp" ? "over TCP" : "direct";
}
export const HEALTH = ["well", "poor", "broken"];
const SYMBOLS = ["✓", "▲", "✕"];

/** A health state as a symbol, a colour and a word. */
export const renderBadge = (health, word = HEALTH[health]) =>
  create("span", { class: `badge ${HEALTH[health]}` }, create("span", { "aria-hidden": "true" }, SYMBOLS[health]), ` ${word}`);

/** A node that may be absent, such as a sleeping laptop, is neither well nor at fault. */
export function renderNodeState(node) {
  if (!node.gone) return renderBadge(node.health);
  return node.health ? renderBadge(node.health, node.state) : node.state;
}

export const formatCount = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

export function formatDuration(seconds) {
  for (const [size, unit] of [[86400, "d"], [3600, "h"], [60, "min"]]) {
    if (seconds >= 2 * size) return `${Math.floor(seconds / size)} ${unit}`;
  }
  return `${Math.max(0, Math.round(seconds))} s`;
}

export function formatRate(rate) {
  if (!rate) return "idle";
  let unit = 0;
  while (rate >= 1000 && unit < 4) [rate, unit] = [rate / 1000, unit + 1];
  return `${Number(rate.toPrecision(2))}\u00a0${["", "k", "M", "G", "T"][unit]}B/s`;
}

export const formatRtt = (seconds) => (seconds ? `${Number((seconds * 1000).toPrecision(2))}\u00a0ms` : "–");
