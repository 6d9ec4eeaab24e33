// Creates elements from values. Values are always inserted as text, never as markup.

/** An element: `make("button", {class: "x", onclick: f}, "text", child)`. */
export function make(tag, attributes = {}, ...children) {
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

/** The same for pictures in SVG. */
export function shape(name, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

export const byId = (id) => document.getElementById(id);

/** Replace the contents of an element unless they are equal, so that focus and selected text stay. */
export function fill(element, ...children) {
  const held = make("div", {}, ...children);
  if (held.innerHTML !== element.innerHTML || element.dataset.busy) {
    const focused = element.contains(document.activeElement) ? document.activeElement.dataset.key : null;
    element.replaceChildren(...held.childNodes);
    if (focused) [...element.querySelectorAll("[data-key]")].find((one) => one.dataset.key === focused)?.focus();
  }
}

/** A table with a caption. A row is {cells, key, action}. A click on the first cell calls the action. */
export function table(caption, headings, rows) {
  return make("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": caption },
    make("table", {},
      make("caption", {}, caption),
      make("thead", {}, make("tr", {}, headings.map((heading) => make("th", { scope: "col" }, heading)))),
      make("tbody", {}, rows.map(({ cells: [first, ...others], key, action }) =>
        make("tr", {},
          make("th", { scope: "row" },
            action ? make("button", { type: "button", class: "link", "data-key": key, onclick: action }, first) : first),
          others.map((cell) => make("td", {}, cell)))))));
}

export const HEALTH = ["well", "poor", "broken"];
const SIGNS = ["✓", "▲", "✕"];

/** A state as a sign with colour and word. */
export const badge = (health, word = HEALTH[health]) =>
  make("span", { class: `badge ${HEALTH[health]}` }, make("span", { "aria-hidden": "true" }, SIGNS[health]), ` ${word}`);

export const count = (number, what) => `${number.toLocaleString("en")} ${what}${number === 1 ? "" : "s"}`;

export function duration(seconds) {
  for (const [size, unit] of [[86400, "d"], [3600, "h"], [60, "min"]]) {
    if (seconds >= 2 * size) return `${Math.floor(seconds / size)} ${unit}`;
  }
  return `${Math.max(0, Math.round(seconds))} s`;
}

export function octets(rate) {
  if (!rate) return "quiet";
  let unit = 0;
  while (rate >= 1000 && unit < 4) [rate, unit] = [rate / 1000, unit + 1];
  return `${Number(rate.toPrecision(2))}\u00a0${["", "k", "M", "G", "T"][unit]}B/s`;
}

export const milliseconds = (seconds) => (seconds ? `${Number((seconds * 1000).toPrecision(2))}\u00a0ms` : "–");
