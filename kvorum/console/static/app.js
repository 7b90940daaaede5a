// Page routing and the login form.

import * as api from "/console/api.js";
import { fill, h } from "/console/dom.js";

const KEYS = [
  ["keys", "Keys"],
  ["live", "Live"],
  ["leases", "Leases"],
];
const PAGES = {
  member: [["cluster", "Cluster"], ...KEYS, ["users", "Users"], ["catalog", "Keyspaces"]],
  proxy: [["use", "Proxy"], ...KEYS, ["users", "Users"]],
  tenants: [["use", "Usage"], ...KEYS], // tenants cannot manage users
}[document.documentElement.dataset.served];

const main = document.getElementById("main");
const tabs = document.getElementById("tabs");
const who = document.getElementById("who");
let leaving = new AbortController();

async function route() {
  const [name = "", query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  const page = PAGES.find(([one]) => one === name) ?? PAGES[0];
  leaving.abort();
  const { signal } = (leaving = new AbortController());
  document.title = `${page[1]} · kvorum`;
  const [wasInTabs, wasInMain] = [tabs, main].map((place) => place.contains(document.activeElement));
  fill(tabs, PAGES.map(([one, title]) => h("li", {}, h("a", { href: `#/${one}`, "aria-current": one === page[0] ? "page" : null }, title))));
  if (wasInTabs) tabs.querySelector("[aria-current]").focus();
  fill(who, api.user() && [h("span", { title: api.user() }, api.user()), h("button", { type: "button", onclick: () => (api.signOut(), signIn()) }, "Log out")]);
  const shown = h("div", { className: "page" });
  fill(main, shown);
  if (wasInMain) main.focus({ preventScroll: true }); // the focused element was removed
  try {
    const { open } = await import(`/console/${page[0]}.js`);
    await open(shown, signal, new URLSearchParams(query));
  } catch (error) {
    if (signal.aborted) return;
    const { explained } = await import("/console/rights.js");
    shown.append(await explained(error, page[0] === "live" ? "live" : "keys"));
  }
}

/** Shows the login form. `reason` explains why the previous login is no longer valid. */
function signIn(reason = "") {
  if (!reason && main.querySelector(".login")) return; // several concurrent calls were rejected
  leaving.abort();
  leaving = new AbortController();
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
          fill(problem, error.message);
          password.select();
        } finally {
          go.disabled = false;
        }
      },
    },
    h("h1", {}, "Log in"),
    h("p", { className: "field" }, h("label", { htmlFor: "name" }, "User"), h("input", { id: "name", name: "name", autocomplete: "username", required: true, autocapitalize: "off" })),
    h("p", { className: "field" }, h("label", { htmlFor: "password" }, "Password"), h("input", { id: "password", name: "password", type: "password", autocomplete: "current-password", required: true })),
    problem,
    h("p", { className: "buttons" }, h("button", { type: "submit", name: "go", className: "primary" }, "Log in")),
  );
  fill(who);
  fill(main, form);
  form.elements.name.focus();
}

api.on.login = signIn;
window.addEventListener("hashchange", route);
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault(); // the URL fragment is used for routing
  main.focus();
});
route();
