// Page routing and the login form.

import * as api from "/console/api.js";
import { button, closeDialogs, fill, h } from "/console/dom.js";
import { explained } from "/console/rights.js";

const RETRY_MS = 3000;
const KEYS = [
  ["keys", "Keys"],
  ["live", "Live"],
  ["leases", "Leases"],
  ["rollouts", "Rollouts"],
];
const IN_KEYSPACE = [...KEYS, ["users", "Users"]];
const CLUSTER_PAGES = ["cluster", "catalog", "clients"];
const PAGES = {
  keyspace: IN_KEYSPACE,
  member: [["cluster", "Cluster"], ...KEYS, ["users", "Users"], ["catalog", "Keyspaces"], ["clients", "Clients"]],
  proxy: [["use", "Proxy"], ...KEYS, ["users", "Users"]],
  tenants: [["use", "Usage"], ...KEYS],
};

const main = document.getElementById("main");
const tabs = document.getElementById("tabs");
const who = document.getElementById("who");
const scope = document.getElementById("scope");
let leaving = new AbortController();
let pages = PAGES[document.documentElement.dataset.served];
let knowsTenant = document.documentElement.dataset.served !== "tenants";

/** Only a tenant with a keyspace has users of its own. One that must log in first is checked again afterwards. */
async function addUsersPage(signal) {
  try {
    if (await api.hasOwnKeyspace(signal)) pages = [...PAGES.tenants, ["users", "Users"]];
    knowsTenant = true;
  } catch {
    // the page's own calls fail too, and it shows the error
  }
}

/** With `kvorumctl console`, the pages depend on the server behind it. */
async function loadSession(signal) {
  const { served } = Object.assign(api.local, await api.get("session", signal));
  document.documentElement.dataset.served = served;
  [pages, knowsTenant] = [PAGES[served], served !== "tenants"];
}

/** Ties the browser's history entry to the cluster and keyspace. Returns false if it belongs to others. */
function claimUrl() {
  const { scope = api.local.scope } = history.state ?? {};
  history.replaceState(scope === api.local.scope ? { ...history.state, scope } : null, "");
  return scope === api.local.scope;
}

function showScope() {
  if (api.local?.keyspace) return fill(scope, h("span", {}, "Keyspace ", h("strong", {}, api.local.keyspace)));
  const leave = () => location.assign(api.leaveKeyspace("#/catalog"));
  fill(scope, api.keyspace && [h("span", {}, "Keyspace ", h("strong", {}, api.keyspace)), h("button", { type: "button", onclick: leave }, "Leave")]);
}

/** Ends the calls and dialogs of the current view. Returns the signal that ends the next one. */
function leaveView() {
  closeDialogs();
  leaving.abort();
  leaving = new AbortController();
  return leaving.signal;
}

/** The browser remembers a failed import, so only a reload repeats it. */
async function loadPage(name) {
  try {
    return await import(`/console/${name}.js`);
  } catch (error) {
    const step = api.local ? "If kvorumctl console has ended, start it again, and open the URL that it prints in a new tab." : "Reload it when the server responds again.";
    throw new Error(`This page could not be loaded. ${step}`, { cause: error });
  }
}

async function route() {
  if (api.takeSecret()) pages = null;
  const [name = "", query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  if (api.keyspace && CLUSTER_PAGES.includes(name)) return location.replace(api.leaveKeyspace(location.hash));
  const signal = leaveView();
  try {
    if (!pages) await loadSession(signal);
    if (api.local && !claimUrl()) return location.replace(location.pathname);
    await api.findKeyspace(signal);
  } catch (error) {
    if (signal.aborted) return;
    showScope();
    fill(main, h("p", { className: "alarm" }, error.message), button("Try again", route));
    return;
  }
  if (!knowsTenant) await addUsersPage(signal);
  if (signal.aborted) return;
  const offered = api.keyspace ? IN_KEYSPACE : pages;
  const page = offered.find(([one]) => one === name) ?? offered[0];
  showScope();
  document.title = [page[1], api.keyspace || api.local?.keyspace, "kvorum"].filter(Boolean).join(" · ");
  const [wasInTabs, wasInMain] = [tabs, main].map((place) => place.contains(document.activeElement));
  fill(tabs, offered.map(([one, title]) => h("li", {}, h("a", { href: `#/${one}`, "aria-current": one === page[0] ? "page" : null }, title))));
  if (wasInTabs) tabs.querySelector("[aria-current]").focus();
  fill(who, api.user() && [h("span", { title: api.user() }, api.user()), !api.local && h("button", { type: "button", onclick: () => (api.signOut(), signIn()) }, "Log out")]);
  const shown = h("div", { className: "page" });
  fill(main, shown);
  if (wasInMain) main.focus({ preventScroll: true }); // the focused element was removed
  try {
    const { open } = await loadPage(page[0]);
    await open(shown, signal, new URLSearchParams(query));
  } catch (error) {
    if (signal.aborted) return;
    shown.append(await explained(error, page[0] === "live" ? "live" : "keys"));
    if (api.isOutage(error)) await reopenAfterOutage(signal);
  }
}

/** Opens the view again when the cluster responds, but does not close a dialog for that. */
async function reopenAfterOutage(signal) {
  for (;;) {
    await api.pause(RETRY_MS, signal);
    const hasResponded = await api.range("\0", "", { count_only: true }, signal).then(() => true, (error) => !api.isOutage(error));
    if (signal.aborted) return;
    if (hasResponded && !document.querySelector("dialog")) return void route();
  }
}

/** As in etcd, a user who was created without a password cannot be given one. */
function noPassword(name) {
  const ctl = api.logsInToKeyspace() ? `kvorumctl --keyspace=${api.keyspace}` : "kvorumctl";
  const other = name === "admin" ? "console" : "admin";
  return [
    `The user ${name} has no password, and "user passwd" cannot add one. A certificate does not log in here. Create a user with a password:`,
    h("code", {}, `${ctl} user add ${other}`),
    h("code", {}, `${ctl} user grant-role ${other} ${name === "root" ? "root" : "ROLE"}`),
  ];
}

/** Shows the login form. `reason` explains why the previous login is no longer valid. */
function signIn(reason = "") {
  if (!reason && main.querySelector(".login")) return; // several concurrent calls were rejected
  leaveView();
  const problem = h("p", { role: "alert", className: "problem" }, reason);
  const form = h(
    "form",
    {
      className: "login",
      onsubmit: async (event) => {
        event.preventDefault();
        const { name, password, go } = form.elements;
        go.disabled = true;
        fill(problem);
        try {
          await api.signIn(name.value, password.value);
          route();
        } catch (error) {
          fill(problem, api.lacksPassword(error) ? noPassword(name.value) : error.message);
          password.select();
        } finally {
          go.disabled = false;
        }
      },
    },
    h("h1", {}, "Log in", api.logsInToKeyspace() && ` to keyspace ${api.keyspace}`),
    h("p", { className: "field" }, h("label", { htmlFor: "name" }, "User"), h("input", { id: "name", name: "name", autocomplete: "username", required: true, autocapitalize: "off" })),
    h("p", { className: "field" }, h("label", { htmlFor: "password" }, "Password"), h("input", { id: "password", name: "password", type: "password", autocomplete: "current-password", required: true })),
    problem,
    h("p", { className: "buttons" }, h("button", { type: "submit", name: "go", className: "primary" }, "Log in")),
  );
  fill(who);
  showScope();
  fill(main, form);
  form.elements.name.focus();
}

api.on.login = api.local ? route : signIn;
if (api.keyspace) document.querySelector(".brand").href = "#/keys";
window.addEventListener("hashchange", route);
// A document in the back/forward cache must not hold one of the browser's few connections with a watch.
window.addEventListener("pagehide", leaveView);
window.addEventListener("pageshow", (event) => event.persisted && route());
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault(); // the URL fragment is used for routing
  main.focus();
});
route();
