// The pages for hostnames, notifications and users.

import { el } from "./dom.js";
import { rowButtons, showLines } from "./forms.js";
import { ago, linksTo, polledPage, section, status } from "./page.js";

export const hosts = polledPage("Hostnames", "hosts", (data) =>
  section(
    "",
    ["Hostname", "Services", "HTTPS", "Certificate", "Status", ""],
    data.hosts.map((row) => [
      row.url ? el("a", { href: row.url, target: "_blank", rel: "noreferrer" }, row.host) : row.host,
      linksTo("service", row.services),
      row.is_https ? "yes" : "no",
      row.certificate,
      status(row.status),
      rowButtons(row.offers),
    ]),
    "No service has a hostname.",
  ),
);

export const notifications = polledPage("Notifications", "notifications", (data) => [
  section(
    "Channels",
    ["Channel", "Kind", "Last delivery", "Pending", "Status", ""],
    data.channels.map((row) => [row.name, row.kind, ago(row.delivered), String(row.pending), status(row.status), rowButtons(row.offers)]),
    "Failures are not reported until you add a channel.",
  ),
  // Without a channel, no incident is recorded.
  data.channels.length ? section("Open incidents", ["Incident", "Reported"], data.incidents.map((row) => [status(["bad", row.title]), ago(row.created)]), "There are no open incidents.") : null,
  section(
    "Recent notifications",
    ["Notification", "Created", "Delivery", ""],
    data.notifications.map((row) => [
      row.title,
      ago(row.created),
      status(row.status),
      el("button", { class: "small", on: { click: () => showLines(row.title, row.body.split("\n")) } }, "Show message"),
    ]),
    "No notifications have been sent.",
  ),
]);

function expiry(time) {
  if (!time) return "";
  const day = new Date(time * 1000).toLocaleDateString("en-CA");
  return time * 1000 < Date.now() ? status(["bad", `expired on ${day}`]) : day;
}

export const users = polledPage("Users", "users", (data) =>
  section(
    "",
    ["User", "Role", "Stacks", "Ports", "Expires", "Usage and limits", ""],
    data.users.map((row) => [
      row.name,
      row.role,
      [row.stacks.join(", ") || "all", row.images.length ? el("div", {}, el("small", {}, `images: ${row.images.join(", ")}`)) : null],
      row.ports.join(", ") || "none",
      expiry(row.expires),
      row.usage ? el("div", {}, row.usage, el("div", {}, el("small", {}, row.limits))) : "unlimited",
      rowButtons(row.offers),
    ]),
    "There are no users.",
  ),
);
