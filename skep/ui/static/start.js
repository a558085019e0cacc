// Loads the page. Browsers drop what they are loading when the machine's network changes, which it does
// with each container that starts.

const RETRY_MS = 1000;

import("./app.js").catch((error) => {
  console.warn(error);
  setTimeout(() => location.reload(), RETRY_MS);
});
