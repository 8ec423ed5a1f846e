// Account page: creation and revocation of personal tokens. Operators manage those of all users.

import { fill, words } from "./i18n.js";
import { attempt, cell, confirm, copyText, el, poll, request, timestamp } from "./muster.js";
import { caller, SHARED_USER } from "./caller.js";
import { onSubmit, rowButton, showItems } from "./controls.js";
import { nameCell } from "./tables.js";
import { siteUrl } from "./urls.js";

const byId = (name) => document.getElementById(name);
const selectedUser = () => byId("token-user")?.value ?? caller.name;
let shownId = null;

/** Show a new token's secret, or remove it from the page. */
function showSecret(token = null) {
  shownId = token?.id ?? null;
  byId("secret").textContent = token?.token ?? "";
  byId("copy").textContent = words.token_copy;
  byId("created").hidden = !token;
}

async function revoke(token) {
  if (!(await confirm(fill(token.id === caller.token_id ? words.token_confirm_current : words.token_confirm, token)))) return;
  await request(`/v1/tokens/${token.id}`, { method: "DELETE" });
  if (token.id === shownId) showSecret();
  await refresh();
}

const tokenRow = (token) => [
  el("td", { className: "name full" }, token.name, el("small", {}, token.id, token.id === caller.token_id ? ` · ${words.token_current}` : null)),
  nameCell(token.user), cell(timestamp(token.created)), cell(timestamp(token.expires)),
  cell(el("span", { className: `pill ${token.state}` }, words[`token_${token.state}`])),
  cell(token.state === "active" ? rowButton(words.token_revoke, token.name, () => revoke(token), "danger") : null),
];

async function refresh() {
  const user = selectedUser(), tokens = (await request(`/v1/tokens?${new URLSearchParams(user ? { user } : {})}`)).items.reverse();
  if (user === selectedUser()) showItems("tokens", tokens, tokenRow);  // responses can arrive out of order
}

/** Let an operator choose whose tokens to manage. */
async function offerUsers(select) {
  const names = (await request("/v1/users")).items.map(({ name }) => name).filter((name) => name !== SHARED_USER);
  const wanted = new URLSearchParams(location.search).get("user") ?? caller.name;
  select.append(...names.map((name) => el("option", { value: name, selected: name === wanted }, name)));
  select.addEventListener("change", () => { showSecret(); attempt(refresh); });
  return "done";
}

async function create() {
  const body = { user: selectedUser(), name: byId("token-name").value.trim(), expires_in: byId("lifetime").value };
  showSecret(await request("/v1/tokens", { method: "POST", body }));
  byId("token-name").value = "";
  byId("copy").focus();
  await refresh();
}

byId("copy").addEventListener("click", () => copyText(byId("secret"), byId("copy")));
byId("login-command").textContent = `muster login ${location.origin}${siteUrl("")}`;
addEventListener("pagehide", () => showSecret());  // the back button must not restore the secret
if (caller.is_operator) await poll(() => offerUsers(byId("token-user")), 2);
onSubmit(byId("new-token"), create);
poll(refresh, 10);
