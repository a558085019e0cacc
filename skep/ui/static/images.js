// The Images page: whether each service runs the latest image, and the images in the built-in registry.

import { size } from "./dom.js";
import { rowButtons } from "./forms.js";
import { ago, linkTo, linksTo, polledPage, section, status } from "./page.js";
import { imageName } from "./values.js";

export const images = polledPage("Images", "images", ({ check, services, stored }) => [
  section(
    "Updates",
    ["Service", "Image", "Status", "Checked", "Details", ""],
    services.map((row) => [linkTo("service", row.name), imageName(row.image), status(row.status), ago(row.checked), row.details, rowButtons(row.offers)]),
    "No service runs a container image.",
    check,
  ),
  section(
    "Built-in registry",
    ["Image", "Digest", "Size", "Pushed", "Nodes", "Used by"],
    stored.map((image) => [image.name, image.digest, size(image.size), ago(image.pushed), image.nodes.join(", ") || "none", linksTo("service", image.services)]),
    "No images have been built or pushed.",
  ),
]);
