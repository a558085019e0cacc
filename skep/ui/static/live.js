// The state of the cluster as the server sends it: documents by id, and who wants to know of
// changes. skep/ui/core/viewmodels.py describes the documents.

import { ask } from "./ask.js";
import { Backoff } from "./backoff.js";
import { call, connect } from "./login.js";
import { State } from "./state.js";

const RETRY_FIRST_MS = 250;
const RETRY_LIMIT_MS = 5000;

// To draw each change by itself costs a browser more than it shows.
const TELL_PERIOD_MS = 350;
// What the page can go back to without asking for it.
const PAST_S = 3600;
const PAST_LIMIT = 100_000;
// As many as the server keeps.
const EVENTS_LIMIT = 1000;

export class Live {
  constructor() {
    // `at` is what commands need to reach this cluster.
    this.me = { user: "", role: "", may: [], at: "" };
    this.present = new State();
    this.shown = this.present;
    this.past = [];
    this.began = 0;
    // What was before that: steps, the first of which has everything. See skep/ui/backfill.py.
    this.earlier = [];
    this.shownAt = 0;
    this.isConnected = false;
    this.listeners = new Set();
    this.backoff = new Backoff(RETRY_FIRST_MS, RETRY_LIMIT_MS);
    this.untold = [];
    this.toldAt = -TELL_PERIOD_MS;
    this.timer = 0;
  }

  /** All documents of a kind, by id. */
  all(kind) {
    return this.shown.all(kind);
  }

  /** The document of a kind with this name or id. */
  named(kind, ref) {
    const of = this.all(kind);
    return of.get(ref) ?? [...of.values()].find((each) => each.name === ref);
  }

  /** The tasks of a node or a service, by id. */
  tasksOf(owner, id) {
    return this.shown.tasksOf(owner, id);
  }

  /** Whether an earlier state is shown. */
  get isPast() {
    return this.shown !== this.present;
  }

  /** Since when states are known. */
  get since() {
    return this.earlier[0]?.time ?? this.began;
  }

  /** Asks for what was before the page was opened. */
  async recall() {
    if (this.earlier.length) return;
    const steps = await ask("past").catch(() => []);
    const services = this.present.all("service");
    for (const { put = [] } of steps) for (const each of put) if (services.has(each.id)) each.colour = services.get(each.id).colour;
    this.earlier = steps.filter((each) => each.time < this.began);
  }

  /** Shows the state at a Unix time, or the present one again (null). Listeners get null. */
  show(time) {
    this.shownAt = time ?? Infinity;
    if (time !== null && time < this.began && this.earlier.length) {
      this.shown = new State();
      for (const kind of ["cluster", "event"]) for (const [id, each] of this.present.all(kind)) this.shown.set(kind, id, each);
      for (const each of this.stepsUntil(Math.max(time, this.since))) this.shown.take(each);
    } else {
      const later = time === null ? [] : this.past.filter((each) => each.time > time);
      this.shown = later.length ? this.present.without(later.flatMap((each) => each.changes)) : this.present;
    }
    this.notify(null);
  }

  stepsUntil(time, from = 0) {
    return this.earlier.filter((each) => each.time > from && each.time <= time);
  }

  /** Goes on from an earlier state to a later one. Listeners get the changes, as if they happened now. */
  goOn(time) {
    const from = this.shownAt;
    if (!this.isPast || (from < this.began && time >= this.began)) {
      this.show(time);
      return;
    }
    this.shownAt = time;
    const changes = this.stepsUntil(time, from).flatMap((each) => this.shown.take(each));
    const own = this.past.filter((each) => each.time > from && each.time <= time).flatMap((each) => each.changes);
    for (const { kind, id, now } of own) if (kind !== "event") changes.push(this.shown.set(kind, id, now));
    this.notify(changes);
  }

  /** When something happens next in what is shown again. */
  nextAfter(time) {
    const isNews = ({ kind }) => kind === "task" || kind === "node";
    const own = this.past.find((each) => each.time > time && each.changes.some(isNews));
    return this.stepsUntil(Infinity, time)[0]?.time ?? own?.time ?? Infinity;
  }

  /**
   * Calls `listener` with the documents that have changed, each as {kind, id, now, before}, and those
   * that change soon after together; also with none when the connection is lost or back, and
   * with null when everything may be different. Returns what ends that.
   */
  listen(listener) {
    this.listeners.add(listener);
    return () => this.listeners.delete(listener);
  }

  /** Connects, and connects again whenever the connection is lost; `onLogout` is for the end of that. */
  connect(onLogout) {
    const socket = connect("/live");
    socket.onmessage = (message) => this.receive(JSON.parse(message.data));
    socket.onclose = async () => {
      this.isConnected = false;
      this.notify([]);
      const answer = await call("/me").catch(() => null);
      if (answer?.status === 401) {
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
    const changes = this.present.take(batch);
    const now = Date.now() / 1000;
    if (!this.began) this.began = now;
    else this.remember(now, changes);
    // An earlier state stays as it is; only events are added to it.
    const events = changes.filter((each) => each.kind === "event");
    if (this.isPast) for (const each of events) this.shown.set(each.kind, each.id, each.now);
    this.notify(this.isPast ? events : changes);
  }

  remember(now, changes) {
    // They come in the order of their times.
    const events = this.present.all("event");
    for (const id of events.keys()) {
      if (events.size <= EVENTS_LIMIT) break;
      events.delete(id);
    }
    this.past.push({ time: now, changes });
    const first = this.past.findIndex((each) => each.time > now - PAST_S);
    const surplus = this.past.length - PAST_LIMIT;
    if (first > 0 || surplus > 0) {
      this.past.splice(0, Math.max(first, surplus));
      this.began = this.past[0].time;
    }
  }

  notify(changes) {
    if (changes === null) {
      this.tell(null);
      return;
    }
    this.untold.push(...changes);
    this.timer ||= setTimeout(() => this.tell(this.untold), Math.max(0, this.toldAt + TELL_PERIOD_MS - performance.now()));
  }

  tell(changes) {
    clearTimeout(this.timer);
    this.timer = 0;
    this.untold = [];
    this.toldAt = performance.now();
    for (const listener of this.listeners) listener(changes);
  }
}
