// Divides a mesh into sites, and places each site's nodes on a circle of their own.

// Nodes are on one site if a link between them is faster than this, in seconds, and crosses no NAT.
const SITE_RTT = 0.005, TURN = 2 * Math.PI;
// With more sites than this, those of a single node have no room for a label.
const MAX_LABELLED = 6;
// The pixels by which a site's disc is larger than the circle of its nodes.
export const SITE_MARGIN = 34;

/** The sites as {label, members}, by size. `numbers` are the nodes in the order in which each site lists them. */
export function findSites(mesh, numbers) {
  const roots = new Map(numbers.map((one) => [one, one])), connected = new Set(), byGateway = new Map();
  const findRoot = (one) => {
    while (roots.get(one) !== one) one = roots.set(one, roots.get(roots.get(one))).get(one);
    return one;
  };
  const join = (one, other) => roots.set(findRoot(other), findRoot(one));
  for (const [place, one] of numbers.entries()) {
    const [behindNat, address] = mesh.nodes.get(one).nat ?? [];
    if (behindNat && byGateway.has(address)) join(byGateway.get(address), one);
    else if (behindNat) byGateway.set(address, one);
    for (const other of numbers.slice(0, place)) {
      if (connected.has(one) && connected.has(other) && findRoot(one) === findRoot(other)) continue;
      const link = mesh.link(other, one);
      if (!link || link.health === 2 || link.via) continue;
      connected.add(one).add(other);
      if (link.trip < SITE_RTT && !link.there?.nat && !link.back?.nat) join(other, one);
    }
  }
  // Nothing is known about the place of a node without a working link, so it does not make a site of its own.
  const groups = new Map(), unplaced = numbers.filter((one) => !connected.has(one));
  for (const one of numbers.filter((number) => connected.has(number))) {
    groups.set(findRoot(one), [...(groups.get(findRoot(one)) ?? []), one]);
  }
  if (groups.size < 2) return [{ label: "", members: numbers }];
  const sites = [...groups.values()].sort((a, b) => b.length - a.length).map((members) => ({ label: labelSite(mesh, members), members }));
  return unplaced.length ? [...sites, { label: "not connected", members: unplaced }] : sites;
}

function labelSite(mesh, members) {
  const reports = members.map((one) => mesh.nodes.get(one).nat ?? []).filter(([, address]) => address);
  if (!reports.length) return "";
  const [behindNat, address] = reports[0], more = reports.some((report) => report[1] !== address) ? " …" : "";
  return `${behindNat ? "behind NAT " : ""}${address}${more}`;
}

/** Place several sites on an ellipse. Returns their discs, the nodes' positions, and the room between two nodes. */
export function layOutSites(sites, width, height, labelWidth) {
  // A smaller scale would not separate two single nodes.
  const overlaps = (one, other) => one !== other && one.radius > 0 &&
    Math.hypot(one.x - other.x, one.y - other.y) < one.radius + other.radius + 2.6 * SITE_MARGIN;
  let scale = Math.min(width, height) / 5, discs = placeDiscs(sites, width, height, labelWidth, scale);
  while (scale > 20 && discs.some((one) => discs.some((other) => overlaps(one, other)))) {
    scale *= 0.9;
    discs = placeDiscs(sites, width, height, labelWidth, scale);
  }
  const positions = new Map();
  for (const { x, y, radius, direction, members } of discs) {
    for (const [step, one] of members.entries()) {
      // A pair stands across the direction to the other sites, so that their links do not overlap.
      const angle = direction + (members.length === 2 ? TURN / 4 : 0) + (TURN * step) / members.length;
      positions.set(one, { x: x + radius * Math.cos(angle), y: y + radius * Math.sin(angle), angle });
    }
  }
  return { discs, positions, gap: Math.min(...discs.map(({ radius, members }) => (TURN * radius) / members.length || Infinity)) };
}

/** A site's radius and its share of the ellipse grow with the square root of its size. The largest has the radius `scale`. */
function placeDiscs(sites, width, height, labelWidth, scale) {
  const weights = sites.map((site) => Math.sqrt(site.members.length)), total = weights.reduce((a, b) => a + b), largest = Math.max(...weights);
  let end = Math.PI - (TURN * weights[0]) / total / 2;
  return sites.map((site, place) => {
    const share = (TURN * weights[place]) / total, direction = end + share / 2;
    const radius = site.members.length > 1 ? Math.max(16, (scale * weights[place]) / largest) : 0;
    end += share;
    return {
      ...site, label: radius || sites.length <= MAX_LABELLED ? site.label : "", radius, direction, above: Math.sin(direction) < 0.01,
      x: width / 2 + Math.max(40, width / 2 - radius - Math.min(labelWidth, width / 6) - 30) * Math.cos(direction),
      y: height / 2 + Math.max(40, height / 2 - radius - SITE_MARGIN - 24) * Math.sin(direction),
    };
  });
}
