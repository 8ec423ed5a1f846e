// Teams page: all quotas, and the members and settings of the team in the URL.

import { fill, words } from "./i18n.js";
import { cell, confirm, el, patch, poll, request } from "./muster.js";
import { caller } from "./caller.js";
import { actionsCell, onSubmit, rowButton, runAction, showItems } from "./controls.js";
import { translateMessage } from "./messages.js";
import { nameCell, resourceTitle, resourceUnit, showQuotas } from "./tables.js";
import { openPage } from "./urls.js";

const byId = (name) => document.getElementById(name);
let selected = new URLSearchParams(location.search).get("team");
const teamPath = (name = selected) => `/v1/teams/${encodeURIComponent(name)}`;
const openTeam = (team) => openPage(`/teams?${new URLSearchParams({ team })}`);
const canManage = () => caller.is_operator || (caller.teams[selected] === "admin" && caller.token_id !== null);

async function changeMember(user, options) {
  await request(`${teamPath()}/members/${encodeURIComponent(user)}`, options);
  if (user === caller.name && !caller.is_operator) openPage("/teams");  // the caller's own permissions have changed
  else await refreshMembers();
}

function memberRow(member) {
  const { user } = member, role = member.role === "admin" ? "member" : "admin";
  const remove = async () => (await confirm(fill(words.member_confirm_remove, member))) && changeMember(user, { method: "DELETE" });
  return [nameCell(user), cell(words[`role_${member.role}`], member.is_from_oidc ? el("small", {}, words.member_from_oidc) : null),
    actionsCell(canManage() ? [rowButton(words[`member_make_${role}`], user, () => changeMember(user, { method: "PUT", body: { role } })),
      rowButton(words.member_remove, user, remove, "danger")] : [])];
}

async function refreshMembers() {
  showItems("members", (await request(`${teamPath()}/members`)).items, memberRow);
}

function amountInput(team, field, resource) {
  return el("input", {
    type: "number", min: "0", step: "any", "data-field": field, "data-resource": resource,
    value: Object.hasOwn(team[field], resource) ? `${team[field][resource] / resourceUnit(resource)}` : "",
    "aria-label": `${field === "quota" ? words.team_quota : words.team_limit}: ${resourceTitle(resource)}`,
  });
}

async function showSettings(team) {
  const offered = (await request("/v1/nodes")).items.map((node) => node.total);
  const resources = new Set(["NPU", "GPU", "CPU", "memory", ...[team.quota, team.limits, ...offered].flatMap(Object.keys)]);
  byId("amounts").tBodies[0].replaceChildren(...[...resources].map((resource) => el("tr", {},
    nameCell(resourceTitle(resource)), ["quota", "limits"].map((field) => cell(amountInput(team, field, resource))))));
  byId("weight").value = team.weight;
  byId("max-priority").value = team.max_priority;
  patch(byId("warnings"), team.warnings.map((text, index) => el("p", {}, translateMessage(text, team.warnings_parts[index]))));
}

async function saveSettings() {
  const body = { quota: {}, limits: {}, weight: byId("weight").valueAsNumber, max_priority: byId("max-priority").value };
  for (const { dataset: { field, resource }, value, defaultValue } of byId("amounts").querySelectorAll("input")) {
    if (value === defaultValue) continue;
    body[field][resource] = value === "" ? null : resource === "memory" ? `${Number(value)}GiB` : Number(value);
  }
  await showSettings(await request(teamPath(), { method: "PATCH", body }));
  await refreshTeams();
  byId("quota-saved").textContent = words.settings_saved;
}

async function refreshTeams() {
  const teams = (await request("/v1/teams")).items;
  showQuotas(teams);
  selected ??= teams[0]?.name;
  patch(byId("team"), teams.map(({ name }) => el("option", { value: name }, name)));
  byId("team").value = selected;
}

async function refresh() {
  await refreshTeams();
  if (!selected) return;
  await refreshMembers();
  if (byId("selected").hidden && caller.is_operator) await showSettings(await request(teamPath()));  // only once, to keep unsaved edits
  byId("new-member").hidden = !canManage();
  byId("selected").hidden = false;
}

onSubmit(byId("quota"), saveSettings);
onSubmit(byId("new-team"), async () => {
  const team = await request(`${teamPath(byId("team-name").value.trim())}?replace=false`, { method: "PUT", body: {} });
  openTeam(team.name);
});
onSubmit(byId("new-member"), async () => {
  await changeMember(byId("member-name").value.trim(), { method: "PUT", body: { role: byId("member-role").value } });
  byId("new-member").reset();
});
byId("delete-team").addEventListener("click", () => runAction(byId("delete-team"), async () => {
  if (!(await confirm(fill(words.team_confirm_delete, { team: selected })))) return;
  await request(teamPath(), { method: "DELETE" });
  openPage("/teams");
}));
byId("quota").addEventListener("input", () => byId("quota-saved").replaceChildren());
byId("team").addEventListener("change", () => openTeam(byId("team").value));
poll(refresh, 10);
