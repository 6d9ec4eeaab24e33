// The current mesh, decoded from the router's messages (weave_py/monitor/live.py): first everything, then changes.

const FIRST = 35, COMMON = 57, FURTHER = 256;
const SCALES = { trip: [1e-5, 1.3], loss: [1, 1.14], in: [1000, 1.35], out: [1000, 1.35] };
const FIGURES = Object.keys(SCALES);
const NO_LINK = -1;

const number = (code) => (code === 32 ? NO_LINK : code < FURTHER ? code - FIRST : code - FURTHER + COMMON);
const figure = (level, [unit, factor]) => (level ? unit * factor ** (level - 1) : 0);

/** All nodes by number, and tables of links with one row for each node: how the row's node sees the column's. */
export class Mesh {
  nodes = new Map();
  ways = [];
  ring = [];
  now = 0;
  self = "";
  #size = 0;
  #seen = new Int32Array(0);
  #levels = {};
  #scan = new Map();

  /** Apply one message. */
  apply(news) {
    this.now = news.now;
    this.self = news.self ?? this.self;
    this.ways.push(...(news.ways ?? []).map(([health, path, reason, mtu, encryption]) =>
      ({ health, path, reason, mtu, encryption })));
    if (news.ring) this.ring = news.ring;
    for (const gone of news.gone ?? []) {
      this.nodes.delete(gone);
      if (gone < this.#size) this.#seen.fill(NO_LINK, gone * this.#size, (gone + 1) * this.#size);
    }
    const most = Math.max(-1, ...(news.nodes ?? []).map((node) => node.i)) + 1;
    if (most > this.#size) this.#grow(most);
    for (const node of news.nodes ?? []) {
      this.nodes.set(node.i, node);
      this.#read(node);
    }
    this.#scan = new Map();
  }

  #grow(wanted) {
    const size = Math.max(8, wanted, Math.min(wanted * 2, wanted + 64)), before = this.#size;
    const widen = (table, blank) => {
      const wide = new table.constructor(size * size).fill(blank);
      for (let row = 0; row < before; row++) wide.set(table.subarray(row * before, (row + 1) * before), row * size);
      return wide;
    };
    this.#seen = widen(this.#seen, NO_LINK);
    for (const name of FIGURES) this.#levels[name] = widen(this.#levels[name] ?? new Uint8Array(0), 0);
    this.#size = size;
  }

  #read(node) {
    const start = node.i * this.#size, row = this.#seen.subarray(start, start + this.#size).fill(NO_LINK);
    for (let to = 0; to < node.ways.length; to++) row[to] = number(node.ways.charCodeAt(to));
    for (const name of FIGURES) {
      const levels = this.#levels[name].subarray(start, start + this.#size).fill(0), text = node[name] ?? "";
      for (let to = 0; to < text.length; to++) levels[to] = number(text.charCodeAt(to));
    }
  }

  /** How `one` sees its link to `other`; null if it has none. */
  view(one, other) {
    const place = one * this.#size + other, way = this.ways[this.#seen[place]];
    if (!way || !this.nodes.has(one) || !this.nodes.has(other)) return null;
    return { ...way, ...Object.fromEntries(FIGURES.map((name) =>
      [name, figure(this.#levels[name][place], SCALES[name])])) };
  }

  /** A link with the views of both ends combined: the worse state counts. */
  link(one, other) {
    const there = this.view(one, other), back = this.view(other, one);
    if (!there && !back) return null;
    const rank = (view) => (view ? view.health * 4 + (view.reason ? 2 : 0) + (view.path ? 1 : 0) : -1);
    const worse = rank(back) > rank(there) ? back : there;
    const trips = [there?.trip, back?.trip].filter(Boolean);
    return {
      one, other, there, back, ...worse,
      trip: trips.length ? Math.min(...trips) : 0,
      loss: Math.max(there?.loss ?? 0, back?.loss ?? 0),
      out: Math.max(there?.out ?? 0, back?.in ?? 0),
      in: Math.max(there?.in ?? 0, back?.out ?? 0),
    };
  }

  /** Count links by state and problems by reason; select the `most` important ones: the worst, then the busiest. */
  scan(most = 1300) {
    if (this.#scan.has(most)) return this.#scan.get(most);
    const size = this.#size, seen = this.#seen, { in: received, out: sent } = this.#levels;
    const health = this.ways.map((way) => way.health), counts = [0, 0, 0], reasons = new Map();
    const numbers = [...this.nodes.keys()].sort((a, b) => a - b), ranks = new Uint32Array(256), found = [];
    for (let a = 0; a < numbers.length; a++) {
      for (let b = a + 1; b < numbers.length; b++) {
        const one = numbers[a], other = numbers[b], there = one * size + other, back = other * size + one;
        const first = seen[there], second = seen[back];
        if (first === NO_LINK && second === NO_LINK) continue;
        const worst = Math.max(health[first] ?? 0, health[second] ?? 0);
        counts[worst]++;
        if (worst) {
          const reason = this.ways[health[first] === worst ? first : second].reason;
          const group = reasons.get(reason) ?? { reason, health: worst, count: 0, links: [] };
          group.health = Math.max(group.health, worst);
          if (group.count++ < 50) group.links.push([one, other]);
          reasons.set(reason, group);
        }
        const rank = worst * 64 + Math.max(received[there], sent[there], received[back], sent[back]);
        ranks[rank]++;
        found.push(rank, one, other);
      }
    }
    let least = 255, room = most;
    while (least > 0 && ranks[least] <= room) room -= ranks[least--];
    const shown = [];
    for (let place = 0; place < found.length; place += 3) {
      if (found[place] > least || (found[place] === least && room-- > 0)) {
        shown.push({ rank: found[place], one: found[place + 1], other: found[place + 2] });
      }
    }
    shown.sort((a, b) => b.rank - a.rank);
    const groups = [...reasons.values()].sort((a, b) => b.health - a.health || b.count - a.count);
    this.#scan.set(most, { counts, groups, shown, all: found.length / 3 });
    return this.#scan.get(most);
  }

  /** A copy that can be changed. It has no figures, since those are only known for the present. */
  copy() {
    const other = new Mesh();
    Object.assign(other, { ways: [...this.ways], ring: this.ring, now: this.now, self: this.self });
    other.nodes = new Map([...this.nodes].map(([index, node]) => [index, { ...node, problems: [...node.problems] }]));
    other.#size = this.#size;
    other.#seen = this.#seen.slice();
    for (const name of FIGURES) other.#levels[name] = new Uint8Array(this.#size ** 2);
    return other;
  }

  /** Set how `one` sees its link to `other`; null removes the link. */
  see(one, other, way) {
    if (Math.max(one, other) >= this.#size) this.#grow(Math.max(one, other) + 1);
    this.#seen[one * this.#size + other] = way ? this.ways.push(way) - 1 : NO_LINK;
    this.#scan.clear();
  }

  /** Add a node of which only the name is known. Returns its number. */
  add(name, nick) {
    const index = Math.max(-1, ...this.nodes.keys()) + 1;
    this.nodes.set(index, {
      i: index, name, nick, tells: false, health: 0, problems: [], about: [], space: [], pods: 0, ahead: 0, policy: "",
    });
    return index;
  }

  label(index) {
    const node = this.nodes.get(index);
    return node ? node.nick || node.name : "?";
  }

  byName(name) {
    for (const node of this.nodes.values()) if (node.name === name) return node.i;
    return null;
  }
}

/** Follow the mesh. Calls `changed(mesh)` after each message, and `lost()` while the router does not answer. */
export function follow(changed, lost) {
  const source = new EventSource("ui/live");
  let mesh = null;
  source.onopen = () => (mesh = new Mesh());
  source.onmessage = (event) => {
    mesh.apply(JSON.parse(event.data));
    changed(mesh);
  };
  source.onerror = () => {
    lost();
    // The browser reconnects by itself, except after an answer with an error.
    if (source.readyState === EventSource.CLOSED) setTimeout(() => follow(changed, lost), 3000);
  };
}
