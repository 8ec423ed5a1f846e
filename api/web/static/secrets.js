// Secrets page: sets and deletes a team's secrets. The API never returns a value.

import { fill, words } from "./i18n.js";
import { attempt, cell, confirm, el, poll, request, timestamp } from "./muster.js";
import { canChange, listTeams } from "./caller.js";
import { actionsCell, onSubmit, rowButton, showItems } from "./controls.js";
import { nameCell } from "./tables.js";

const byId = (name) => document.getElementById(name);
const secretsPath = (team) => `/v1/teams/${encodeURIComponent(team)}/secrets`;

async function deleteSecret(secret) {
  if (!(await confirm(fill(words.secret_confirm_delete, secret)))) return;
  await request(`${secretsPath(secret.team)}/${secret.name}`, { method: "DELETE" });
  await refresh();
}

const secretRow = (secret) => [
  el("td", { className: "name full" }, secret.name, secret.is_usable ? null : el("div", { className: "bad" }, words.secret_unusable)),
  nameCell(secret.updated_by), cell(timestamp(secret.updated)),
  actionsCell(canChange({ owner: secret.updated_by, team: secret.team }) ? [rowButton(words.delete, secret.name, () => deleteSecret(secret), "danger")] : []),
];

async function refresh() {
  if (!byId("team").length) byId("team").append(...(await listTeams()).map((name) => el("option", { value: name }, name)));
  const team = byId("team").value, secrets = team ? (await request(secretsPath(team))).items : [];
  if (team === byId("team").value) showItems("secrets", secrets, secretRow);  // responses can arrive out of order
}

onSubmit(byId("new-secret"), async () => {
  const path = secretsPath(byId("team").value), name = byId("secret-name").value;
  const old = (await request(path)).items.find((secret) => secret.name === name);
  if (old && !(await confirm(fill(words.secret_confirm_replace, old)))) return;
  await request(`${path}/${name}`, { method: "PUT", body: { value: byId("secret-value").value } });
  byId("secret-name").value = byId("secret-value").value = "";
  await refresh();
});
byId("team").addEventListener("change", () => attempt(refresh));
addEventListener("pagehide", () => { byId("secret-value").value = ""; });  // the back button must not restore the value
poll(refresh, 10);
