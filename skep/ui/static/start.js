// Loads the application and retries on failure. Browsers abort pending requests when the host's network
// configuration changes, which happens whenever a container starts.

const RETRY_MS = 1000;

import("./app.js").catch((error) => {
  console.warn(error);
  setTimeout(() => location.reload(), RETRY_MS);
});
