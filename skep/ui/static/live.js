// The live cluster state streamed from the server, with change listeners and replay. The documents are defined
// in skep/ui/core/viewmodels.py.

import { query } from "./api.js";
import { Backoff } from "./backoff.js";
import { call, connect } from "./login.js";
import { State } from "./state.js";

const RETRY_FIRST_MS = 250;
const RETRY_LIMIT_MS = 5000;

// Notifications are batched because rendering each change separately is too expensive.
const NOTIFY_PERIOD_MS = 350;
// How much history the browser retains for replay.
const PAST_S = 3600;
const PAST_LIMIT = 100_000;
// Matches the server's limit.
const EVENTS_LIMIT = 1000;

export class Live {
  constructor() {
    // `at` is the CLI option that selects this cluster.
    this.me = { user: "", role: "", hidden_pages: [], at: "" };
    this.current = new State();
    this.shown = this.current;
    this.past = [];
    this.connectedAt = 0;
    // History from before the connection, as steps. The first step is a snapshot. See skep/ui/backfill.py.
    this.backfill = [];
    this.shownAt = 0;
    this.isConnected = false;
    this.listeners = new Set();
    this.backoff = new Backoff(RETRY_FIRST_MS, RETRY_LIMIT_MS);
    this.pending = [];
    this.flushedAt = -NOTIFY_PERIOD_MS;
    this.timer = 0;
  }

  /** Returns all documents of a kind, by ID. */
  all(kind) {
    return this.shown.all(kind);
  }

  /** Returns the document of a kind with this name or ID. */
  named(kind, ref) {
    const docs = this.all(kind);
    return docs.get(ref) ?? [...docs.values()].find((doc) => doc.name === ref);
  }

  /** Returns the tasks of a node or service, by ID. */
  tasksOf(owner, id) {
    return this.shown.tasksOf(owner, id);
  }

  /** Whether a past state is displayed. */
  get isPast() {
    return this.shown !== this.current;
  }

  /** The earliest time for which state is available. */
  get since() {
    return this.backfill[0]?.time ?? this.connectedAt;
  }

  /** Fetches the history from before the page was opened. */
  async loadHistory() {
    if (this.backfill.length) return;
    const steps = await query("past").catch(() => []);
    const services = this.current.all("service");
    for (const { put = [] } of steps) for (const doc of put) if (services.has(doc.id)) doc.colour = services.get(doc.id).colour;
    this.backfill = steps.filter((step) => step.time < this.connectedAt);
  }

  /** Displays the state at a Unix time, or the current state if `time` is null. Listeners are called with null. */
  show(time) {
    this.shownAt = time ?? Infinity;
    if (time !== null && time < this.connectedAt && this.backfill.length) {
      this.shown = new State();
      for (const kind of ["cluster", "event"]) for (const [id, doc] of this.current.all(kind)) this.shown.set(kind, id, doc);
      for (const step of this.stepsUntil(Math.max(time, this.since))) this.shown.apply(step);
    } else {
      const later = time === null ? [] : this.past.filter((step) => step.time > time);
      this.shown = later.length ? this.current.without(later.flatMap((step) => step.changes)) : this.current;
    }
    this.notify(null);
  }

  stepsUntil(time, from = 0) {
    return this.backfill.filter((step) => step.time > from && step.time <= time);
  }

  /** Advances the replay to a later time. Listeners receive the changes as if they were live. */
  advanceTo(time) {
    const from = this.shownAt;
    if (!this.isPast || (from < this.connectedAt && time >= this.connectedAt)) {
      this.show(time);
      return;
    }
    this.shownAt = time;
    const changes = this.stepsUntil(time, from).flatMap((step) => this.shown.apply(step));
    const recorded = this.past.filter((step) => step.time > from && step.time <= time).flatMap((step) => step.changes);
    for (const { kind, id, now } of recorded) if (kind !== "event") changes.push(this.shown.set(kind, id, now));
    this.notify(changes);
  }

  /** Returns the time of the next change to replay. */
  nextChangeAfter(time) {
    const isVisible = ({ kind }) => kind === "task" || kind === "node";
    const recorded = this.past.find((step) => step.time > time && step.changes.some(isVisible));
    return this.stepsUntil(Infinity, time)[0]?.time ?? recorded?.time ?? Infinity;
  }

  /**
   * Registers a listener and returns a function that removes it. The listener receives batches of {kind, id,
   * now, before}, an empty batch when the connection is lost or restored, and null when it must render
   * everything again.
   */
  listen(listener) {
    this.listeners.add(listener);
    return () => this.listeners.delete(listener);
  }

  /**
   * Connects, and reconnects whenever the connection is lost. Calls `onLogout` if the session is no longer
   * valid.
   */
  connect(onLogout) {
    const socket = connect("/live");
    socket.onmessage = (message) => this.receive(JSON.parse(message.data));
    socket.onclose = async () => {
      this.isConnected = false;
      this.notify([]);
      const response = await call("/me").catch(() => null);
      if (response?.status === 401) {
        onLogout();
        return;
      }
      setTimeout(() => this.connect(onLogout), this.backoff.next());
    };
  }

  receive(batch) {
    this.backoff.reset();
    if (batch.user !== undefined) {
      this.me = batch;
      return;
    }
    this.isConnected = true;
    const changes = this.current.apply(batch);
    const now = Date.now() / 1000;
    if (!this.connectedAt) this.connectedAt = now;
    else this.record(now, changes);
    // During replay, only new events are added to the displayed state.
    const events = changes.filter((change) => change.kind === "event");
    if (this.isPast) for (const change of events) this.shown.set(change.kind, change.id, change.now);
    this.notify(this.isPast ? events : changes);
  }

  record(now, changes) {
    // Events arrive in chronological order, so the oldest are deleted first.
    const events = this.current.all("event");
    for (const id of events.keys()) {
      if (events.size <= EVENTS_LIMIT) break;
      events.delete(id);
    }
    this.past.push({ time: now, changes });
    const first = this.past.findIndex((step) => step.time > now - PAST_S);
    const surplus = this.past.length - PAST_LIMIT;
    if (first > 0 || surplus > 0) {
      this.past.splice(0, Math.max(first, surplus));
      this.connectedAt = this.past[0].time;
    }
  }

  notify(changes) {
    if (changes === null) {
      this.flush(null);
      return;
    }
    this.pending.push(...changes);
    this.timer ||= setTimeout(() => this.flush(this.pending), Math.max(0, this.flushedAt + NOTIFY_PERIOD_MS - performance.now()));
  }

  flush(changes) {
    clearTimeout(this.timer);
    this.timer = 0;
    this.pending = [];
    this.flushedAt = performance.now();
    for (const listener of this.listeners) listener(changes);
  }
}
