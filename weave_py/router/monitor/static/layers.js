// Lays out a directed graph in columns, with clients to the left of their servers (Sugiyama's method).
// An arrow gets a gap of its own in each column that it crosses, so that it passes no box.

export const BOX = { width: 150, height: 46 };
const COLUMN = 230, GAP = 18, LANE = 4, MARGIN = 22, HEAD = 9, SWEEPS = 4;

/** The column of each box. Allowed arrows are added first, and an arrow that would close a cycle points to the left. */
function assignColumns(boxes, arrows) {
  const successors = new Map(boxes.map((box) => [box, []])), columns = new Map(boxes.map((box) => [box, 0]));
  const reaches = (from, to, seen = new Set()) =>
    from === to || (!seen.has(from) && seen.add(from) && successors.get(from).some((next) => reaches(next, to, seen)));
  const push = (box, column) => {
    if (columns.get(box) >= column) return;
    columns.set(box, column);
    for (const next of successors.get(box)) push(next, column + 1);
  };
  for (const { from, to } of [...arrows].sort((a, b) => a.severity - b.severity)) {
    if (reaches(to, from)) continue;
    successors.get(from).push(to);
    push(to, columns.get(from) + 1);
  }
  return columns;
}

/** Set each slot's `y`, after sorting its column by the mean height of the slots' neighbours. Returns the height. */
function placeSlots(columns) {
  const heights = columns.map((column) => column.reduce((sum, slot) => sum + slot.height + GAP, -GAP)), height = Math.max(0, ...heights);
  const stack = (column, index) => column.reduce((y, slot) => (slot.y = y) + slot.height + GAP, MARGIN + (height - heights[index]) / 2);
  const centre = (slot) => slot.neighbours.reduce((sum, other) => sum + other.y + other.height / 2, 0) / slot.neighbours.length || slot.y;
  columns.forEach(stack);
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    columns.forEach((column, index) => {
      for (const slot of column) slot.rank = centre(slot);
      stack(column.sort((a, b) => a.rank - b.rank), index);
    });
  }
  return height + 2 * MARGIN;
}

/** The height at which an arrow meets a slot. Arrows are spread over the side that faces `other`. */
function findAnchor(slot, other, arrow) {
  const side = slot.links.filter((link) => link.other.column === other.column).sort((a, b) => a.other.y - b.other.y);
  return slot.y + (slot.height * (side.findIndex((link) => link.arrow === arrow) + 1)) / (side.length + 1);
}

function routeArrow(arrow, slots) {
  if (slots.length === 1) {
    const x = slots[0].x + BOX.width - 50, { y } = slots[0];
    return { path: `M${x},${y}c0,-22 34,-22 34,-4`, head: `M${x + 34},${y}l-5,-${HEAD}h10z`, middle: [x + 17, y - 14] };
  }
  const sign = Math.sign(slots[1].column - slots[0].column), edge = (slot, side) => slot.x + (side > 0 ? BOX.width : 0);
  const hops = slots.slice(1).map((to, index) => {
    const from = slots[index];
    return [edge(from, sign), findAnchor(from, to, arrow), edge(to, -sign), findAnchor(to, from, arrow)];
  });
  const curves = hops.map(([x1, y1, x2, y2], index) => `${index ? "L" : "M"}${x1},${y1}C${(x1 + x2) / 2},${y1} ${(x1 + x2) / 2 - sign * HEAD},${y2} ${x2 - sign * HEAD},${y2}`);
  const [, , x, y] = hops.at(-1), [x1, y1, x2, y2] = hops[hops.length >> 1];
  const middle = hops.length % 2 ? [(x1 + x2 - sign * HEAD) / 2, (y1 + y2) / 2] : [x1 - (sign * BOX.width) / 2, y1];
  return { path: curves.join(""), head: `M${x},${y}l${-sign * HEAD},-5v10z`, middle };
}

/** Arrows are {from, to, severity}. Returns the size, each box's corner, and each arrow's path, head and middle. */
export function layOutGraph(boxes, arrows) {
  const columnOf = assignColumns(boxes, arrows), columns = [];
  const addSlot = (column, height) => {
    const slot = { column, height, x: 2 + column * COLUMN, neighbours: [], links: [] };
    (columns[column] ??= []).push(slot);
    return slot;
  };
  const places = new Map(boxes.map((box) => [box, addSlot(columnOf.get(box), BOX.height)]));
  const chains = arrows.map((arrow) => {
    const first = places.get(arrow.from), last = places.get(arrow.to), step = Math.sign(last.column - first.column), chain = [first];
    while (chain.at(-1) !== last) {
      const previous = chain.at(-1), column = previous.column + step, slot = column === last.column ? last : addSlot(column, LANE);
      for (const [one, other] of [[previous, slot], [slot, previous]]) {
        one.neighbours.push(other);
        one.links.push({ other, arrow });
      }
      chain.push(slot);
    }
    return chain;
  });
  const height = placeSlots(columns), width = Math.max(0, columns.length - 1) * COLUMN + BOX.width + 4;
  return { width, height, places, routes: new Map(arrows.map((arrow, index) => [arrow, routeArrow(arrow, chains[index])])) };
}
