// The documents of a cluster at one time, by kind and id.

export class State {
  constructor() {
    this.kinds = new Map();
    this.tasks = { node: new Map(), service: new Map() };
  }

  /** All documents of a kind, by id. */
  all(kind) {
    let found = this.kinds.get(kind);
    if (!found) this.kinds.set(kind, (found = new Map()));
    return found;
  }

  /** The tasks of a node or a service, by id. */
  tasksOf(owner, id) {
    return this.tasks[owner].get(id) ?? new Map();
  }

  /** Takes a batch of the server; returns what has changed, each as {kind, id, now, before}. */
  take({ is_whole: isWhole, put = [], gone = [] }) {
    const changes = [];
    const dropped = new Set(gone);
    if (isWhole) {
      const kept = new Set(put.map((each) => each.id));
      for (const of of this.kinds.values()) for (const id of of.keys()) if (!kept.has(id)) dropped.add(id);
    }
    for (const id of dropped) {
      for (const [kind, of] of this.kinds) {
        if (of.has(id)) changes.push(this.set(kind, id, undefined));
      }
    }
    for (const now of put) changes.push(this.set(now.kind, now.id, now));
    return changes;
  }

  /** Replaces a document, or removes it if `now` is undefined. */
  set(kind, id, now) {
    const of = this.all(kind);
    const before = of.get(id);
    if (now) of.set(id, now);
    else of.delete(id);
    if (kind === "task") for (const owner of ["node", "service"]) this.index(owner, before, now);
    return { kind, id, now, before };
  }

  index(owner, before, now) {
    const of = this.tasks[owner];
    const was = before && (before[owner] ?? "");
    const is = now && (now[owner] ?? "");
    if (was !== undefined && was !== is) {
      const left = of.get(was);
      left?.delete(before.id);
      if (left?.size === 0) of.delete(was);
    }
    if (is !== undefined) {
      if (!of.has(is)) of.set(is, new Map());
      of.get(is).set(now.id, now);
    }
  }

  /** The state before these changes, the newest of which come last. Events stay, since they are past. */
  without(changes) {
    const past = new State();
    for (const [kind, of] of this.kinds) for (const [id, each] of of) past.set(kind, id, each);
    for (const { kind, id, before } of changes.toReversed()) if (kind !== "event") past.set(kind, id, before);
    return past;
  }
}
