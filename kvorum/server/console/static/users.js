// The Users page: authentication, users, roles and permissions (RBAC).

import * as api from "/console/api.js";
import { after, count, read as unescape, toBase64 } from "/console/bytes.js";
import { ask, button, doing, fill, h, inBatches, say } from "/console/dom.js";
import { oneAtATime } from "/console/refresh.js";
import { described, kindOf } from "/console/rights.js";
import { inParallel } from "/console/survey.js";
import { boundToUrl } from "/console/url.js";

const ROOT = "root";
const PAGE = 50;
const UNIMPLEMENTED = 12;
const KINDS = ["READWRITE", "READ", "WRITE"];

/** As in etcd, the change also succeeds for a user who cannot have a password. Only kvorum reports that; with etcd, a login shows it. */
async function changePassword(name, password) {
  const reply = await api.call("kvorum/user/changepw", { name, password });
  if (reply.no_password || (name !== api.user() && (await api.call("auth/authenticate", { name, password }).then(() => false, api.lacksPassword)))) {
    throw new Error(`${name} was created without a password, and cannot get one. Create another user.`);
  }
  return reply;
}

/** A user or role may be deleted after it was listed. */
function skipDeleted(error) {
  if (!/name not found/.test(error.message)) throw error;
}

/** Only the operator's API has them, which a page reaches at a member. Returns {names, error}. */
async function readRevoked(signal) {
  if (api.local?.keyspace || document.documentElement.dataset.served !== "member") return { names: [], error: "only a member's console for the whole cluster can read them" };
  try {
    return { names: await api.revokedNames(signal) };
  } catch (error) {
    return { names: [], error: error.code !== UNIMPLEMENTED && error.message }; // etcd revokes none
  }
}

export async function open(main, signal) {
  const place = h("div", {});
  const search = boundToUrl("search", h("input", { type: "search", placeholder: "Part of a name", "aria-label": "Search", spellcheck: false, autocapitalize: "off", onchange: () => doing(draw)() }));
  main.append(h("h1", {}, "Users and roles"), h("p", { className: "toolbar" }, search), place);
  const most = { users: PAGE, roles: PAGE };
  const inTurn = oneAtATime();
  const draw = () => inTurn(load);
  let roleNames = [];

  /** Reads the first of the names that match the search, since each takes a call. Returns them and a footer. */
  async function readSome(kind, names, read) {
    const matching = names.filter((name) => name.toLowerCase().includes(search.value.trim().toLowerCase()));
    const shown = await inParallel(matching.slice(0, most[kind]), (name) => read(name).then((details) => ({ ...details, name }), skipDeleted));
    const more = matching.length > most[kind] && change(`More ${kind}`, () => (most[kind] += PAGE));
    const found = shown.filter(Boolean);
    return [found, found.length < names.length ? h("p", { className: "empty" }, `Showing ${count(found.length)} of ${count(names.length)}. `, more) : !names.length && h("p", { className: "empty" }, "None.")];
  }

  async function load() {
    const [status, { users: userNames = [] }, { roles: listedRoles = [] }] = await Promise.all([
      api.call("auth/status"),
      api.call("auth/user/list"),
      api.call("auth/role/list"),
    ]);
    roleNames = listedRoles;
    const [users, usersFoot] = await readSome("users", userNames, (name) => api.call("kvorum/user/get", { name }, signal));
    const [roles, rolesFoot] = await readSome("roles", roleNames, (name) => api.call("kvorum/role/get", { role: name }, signal));
    const revoked = await readRevoked(signal);
    fill(
      place,
      h(
        "p",
        { className: `alarm ${status.enabled ? "good" : "mild"}` },
        status.enabled ? "Authentication is enabled: clients must log in, and their roles determine their access. " : "Authentication is disabled: any client that can connect has full access. ",
        status.enabled ? button("Disable authentication", disable, { className: "danger" }) : button("Enable authentication", () => enable(userNames)),
      ),
      h("div", { className: "columns even" }, userTable(users, usersFoot, revoked), roleTable(roles, rolesFoot)),
    );
  }

  /** A button that redraws the page after its action. */
  const change = (text, action, given) =>
    button(text, async () => {
      if ((await action()) !== null) await draw();
    }, given);

  async function enable(userNames) {
    if (!userNames.includes(ROOT) || !(await api.call("auth/user/get", { name: ROOT })).roles?.includes(ROOT)) {
      throw new Error("First add the user “root” and grant it the role “root”: authentication requires an administrator.");
    }
    const sure = await ask("Enable authentication?", { text: `Clients without credentials will be rejected. ${api.local ? "That includes kvorumctl console." : "You will also have to log in."} The v2 API has its own authentication: without that, it stays open if it has keys, and is denied otherwise.`, yes: "Enable" });
    if (!sure) return;
    await api.call("auth/enable");
    api.on.login();
  }

  async function disable() {
    if (!(await ask("Disable authentication?", { text: "Any client that can connect will be able to read and write every key.", yes: "Disable", danger: true }))) return;
    await api.call("auth/disable");
    api.signOut();
    await draw();
  }

  function userTable(users, foot, revoked) {
    const add = () =>
      asked("New user", [{ name: "name", label: "Name", required: true }, { name: "password", label: "Password (empty: certificate authentication only)", type: "password", autocomplete: "new-password" }], "Add", ({ name, password }) =>
        api.call("auth/user/add", password ? { name, password } : { name, options: { no_password: true } }),
      );
    return h(
      "section",
      {},
      h("h2", {}, "Users"),
      change("New user", add),
      users.map(({ name, roles: given = [], is_pattern: isPattern }) =>
        h(
          "article",
          { className: "card" },
          h("h3", {}, h("bdi", {}, name)),
          isPattern && h("p", {}, h("span", { className: "state lead" }, "pattern"), ` It admits the certificates whose names begin with ${name.slice(0, -1)}`),
          !isPattern && name.endsWith("*") && h("p", { className: "empty" }, "This is no pattern: it admits only this exact name."),
          revoked.names.includes(name) && h("p", {}, h("span", { className: "state bad" }, "revoked"), " Certificates with this name are rejected."),
          h(
            "ul",
            { className: "tags" },
            given.map((role) => h("li", {}, h("bdi", {}, role), change("×", () => sure(`Revoke role “${role}” from ${name}?`, () => api.call("auth/user/revoke", { name, role })), { "aria-label": `Revoke role ${role} from ${name}` }))),
          ),
          h(
            "p",
            { className: "toolbar" },
            change("Grant role", () => {
              const others = roleNames.filter((role) => !given.includes(role));
              if (!others.length && given.includes(ROOT)) throw new Error("This user has every role.");
              const options = others.length ? others : [];
              if (!given.includes(ROOT) && !options.includes(ROOT)) options.push(ROOT);
              return asked(`Grant a role to ${name}`, [{ name: "role", label: "Role", options }], "Grant", async ({ role }) => {
                if (role === ROOT && !roleNames.includes(ROOT)) await api.call("auth/role/add", { name: ROOT });
                return api.call("auth/user/grant", { user: name, role });
              });
            }),
            change("Change password", () => asked(`New password for ${name}`, [{ name: "password", label: "Password", type: "password", required: true, autocomplete: "new-password" }], "Change", ({ password }) => changePassword(name, password))),
            change("Delete", () => deleteUser(name), { className: "danger" }),
          ),
        ),
      ),
      foot,
      revoked.error && h("p", { className: "empty" }, `Revoked names are not marked: ${revoked.error}.`),
      revoked.names.length > 0 && [h("h2", {}, "Revoked names"), h("div", { id: "revoked" }, inBatches(revoked.names, (name) => h("div", {}, h("bdi", {}, name)), PAGE))],
    );
  }

  function roleTable(roles, foot) {
    return h(
      "section",
      {},
      h("h2", {}, "Roles"),
      change("New role", () => asked("New role", [{ name: "name", label: "Name", required: true }], "Add", ({ name }) => api.call("auth/role/add", { name }))),
      roles.map(({ name, perm: rights = [], per_user: perUser = [] }) =>
        h(
          "article",
          { className: "card" },
          h("h3", {}, h("bdi", {}, name)),
          name === ROOT && h("p", { className: "empty" }, "Full access."),
          h(
            "ul",
            { className: "rights" },
            rights.map((right) =>
              h("li", {}, `${kindOf(right)} `, h("bdi", {}, h("code", {}, described(right))), change("×", () => sure(`Revoke the permission to ${kindOf(right)} ${described(right)} from ${name}?`, () => api.call("auth/role/revoke", { role: name, key: right.key, range_end: right.range_end })), { "aria-label": `Revoke ${described(right)} from ${name}` })),
            ),
            perUser.map((right) => h("li", {}, `${kindOf(right)} `, h("bdi", {}, h("code", {}, described(right))), " (per user)")),
          ),
          h(
            "p",
            { className: "toolbar" },
            name !== ROOT && change("Grant permission", () => asked(`Grant a permission to ${name}`, RIGHT_FIELDS, "Grant", (answer) => api.call("auth/role/grant", { name, perm: right(answer) }))),
            change("Delete", () => sure(`Delete role ${name}?`, () => api.call("auth/role/delete", { role: name })), { className: "danger" }),
          ),
        ),
      ),
      foot,
    );
  }

  await draw();
}

const REVOKE = "Revoke the name, and delete the user";
const KEEP = "Keep it, and revoke its roles";
const ALLOW = "Delete it, and let the pattern apply";

async function deleteUser(name) {
  if (name === ROOT && (await api.call("auth/status")).enabled) throw new Error("The user root cannot be deleted while authentication is enabled.");
  const remove = () => api.call("auth/user/delete", { name });
  const user = await api.call("kvorum/user/get", { name });
  const gain = await gainOf(name, user);
  if (!gain) return sure(`Delete user ${name}?`, remove);
  // Only the operator's API revokes names. A page reaches it at a member, for the default keyspace.
  const keyspace = api.keyspace || api.local?.keyspace;
  const canRevoke = !user.is_pattern && !keyspace && document.documentElement.dataset.served === "member";
  const command = `kvorumctl ${keyspace ? `--keyspace=${keyspace} ` : ""}user delete --revoke-name`;
  const help = !canRevoke && !user.is_pattern && `The operator can also revoke the name: ${command}`;
  const actions = {
    [REVOKE]: () => api.call("kvorum/revocations/edit", { revoke_names: [name] }).then(remove),
    [KEEP]: () => Promise.all((user.roles ?? []).map((role) => api.call("auth/user/revoke", { name, role }))),
    [ALLOW]: remove,
  };
  return ask(`Deleting ${name} gives it more access`, {
    text: `The pattern ${gain.pattern} then admits its certificates, with these roles: ${gain.roles.join(", ")}.`,
    fields: [{ name: "choice", label: "Action", options: [canRevoke ? REVOKE : KEEP, ALLOW], help }],
    yes: "Continue",
    danger: true,
    submit: ({ choice }) => actions[choice](),
  });
}

/** The longest pattern to which a deleted user or pattern falls back, and the roles that it adds. Null without any. */
async function gainOf(name, { roles: own = [] }) {
  if (own.includes(ROOT)) return null;
  const { users = [] } = await api.call("auth/user/list");
  const matching = users.filter((other) => other !== name && other.endsWith("*") && name.startsWith(other.slice(0, -1)));
  for (const pattern of matching.sort((first, second) => second.length - first.length)) {
    const { is_pattern: isPattern, roles = [] } = await api.call("kvorum/user/get", { name: pattern });
    const added = roles.filter((role) => !own.includes(role));
    if (isPattern) return added.length ? { pattern, roles: added } : null;
  }
  return null;
}

const RIGHT_FIELDS = [
  { name: "kind", label: "Permission", options: KINDS },
  { name: "key", label: "Key", help: "An empty prefix matches every key." },
  { name: "isPrefix", label: "Match as a prefix", type: "checkbox", value: true },
];

function right({ kind, key, isPrefix }) {
  const bytes = unescape(key);
  if (!isPrefix) return { permType: kind, key: toBase64(bytes) };
  return { permType: kind, key: toBase64(bytes || "\0"), range_end: toBase64(bytes ? after(bytes) : "\0") };
}

async function asked(title, fields, yes, action) {
  let result;
  const submit = async (answer) => (result = await action(answer));
  if ((await ask(title, { fields, yes, submit })) === null) return null;
  say("Done.", "good");
  return result;
}

async function sure(title, action) {
  return (await ask(title, { yes: "Yes", danger: true })) === null ? null : action();
}
