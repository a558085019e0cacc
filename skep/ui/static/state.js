// A snapshot of the cluster's documents, indexed by kind and ID.

export class State {
  constructor() {
    this.kinds = new Map();
    this.tasks = { node: new Map(), service: new Map() };
  }

  /** Returns all documents of a kind, by ID. */
  all(kind) {
    let docs = this.kinds.get(kind);
    if (!docs) this.kinds.set(kind, (docs = new Map()));
    return docs;
  }

  /** Returns the tasks of a node or service, by ID. */
  tasksOf(owner, id) {
    return this.tasks[owner].get(id) ?? new Map();
  }

  /** Applies a batch from the server and returns the changes as {kind, id, now, before}. */
  apply({ is_complete: isWhole, put = [], gone = [] }) {
    const changes = [];
    const dropped = new Set(gone);
    if (isWhole) {
      const retained = new Set(put.map((doc) => doc.id));
      for (const docs of this.kinds.values()) for (const id of docs.keys()) if (!retained.has(id)) dropped.add(id);
    }
    for (const id of dropped) {
      for (const [kind, docs] of this.kinds) {
        if (docs.has(id)) changes.push(this.set(kind, id, undefined));
      }
    }
    for (const now of put) changes.push(this.set(now.kind, now.id, now));
    return changes;
  }

  /** Replaces a document, or removes it if `now` is undefined. */
  set(kind, id, now) {
    const docs = this.all(kind);
    const before = docs.get(id);
    if (now) docs.set(id, now);
    else docs.delete(id);
    if (kind === "task") for (const owner of ["node", "service"]) this.index(owner, before, now);
    return { kind, id, now, before };
  }

  index(owner, before, now) {
    const byOwner = this.tasks[owner];
    const oldOwner = before && (before[owner] ?? "");
    const newOwner = now && (now[owner] ?? "");
    if (oldOwner !== undefined && oldOwner !== newOwner) {
      const remaining = byOwner.get(oldOwner);
      remaining?.delete(before.id);
      if (remaining?.size === 0) byOwner.delete(oldOwner);
    }
    if (newOwner !== undefined) {
      if (!byOwner.has(newOwner)) byOwner.set(newOwner, new Map());
      byOwner.get(newOwner).set(now.id, now);
    }
  }

  /** Returns a copy with these changes, given oldest first, undone. Events are retained. */
  without(changes) {
    const past = new State();
    for (const [kind, docs] of this.kinds) for (const [id, doc] of docs) past.set(kind, id, doc);
    for (const { kind, id, before } of changes.toReversed()) if (kind !== "event") past.set(kind, id, before);
    return past;
  }
}
