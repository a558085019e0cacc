// Exponential backoff for reconnecting.

export class Backoff {
  constructor(initialMs, maximumMs) {
    this.initialMs = initialMs;
    this.maximumMs = maximumMs;
    this.reset();
  }

  /** Returns the delay before the next attempt, and doubles it for the attempt after that. */
  next() {
    const delayMs = this.delayMs;
    this.delayMs = Math.min(delayMs * 2, this.maximumMs);
    return delayMs;
  }

  /** Restores the initial delay after a successful attempt. */
  reset() {
    this.delayMs = this.initialMs;
  }
}
