// The signed-in user: permissions and team selection. The API enforces the same rules.

import { words } from "./i18n.js";
import { el, request } from "./muster.js";

/** The caller, as in GET /v1/whoami. */
export const caller = JSON.parse(document.getElementById("caller").textContent);

/** The name of the shared user token. */
export const SHARED_USER = "user";

/** Return whether the caller may change a job or a secret. */
export const canChange = ({ owner, team }) => caller.is_operator || caller.teams[team] === "admin" || owner === caller.name;

/** Return the names of the teams that the caller can see and submit to. */
export async function listTeams() {
  return caller.is_operator ? (await request("/v1/teams")).items.map(({ name }) => name) : Object.keys(caller.teams).sort();
}

/** Return the team of a submission that names none, or "" if the caller must choose. */
export function defaultTeam() {
  const own = Object.keys(caller.teams);
  if (own.length === 1) return own[0];
  return caller.is_operator && !own.length ? "default" : "";
}

/** Add the caller's teams to a select. Its container is shown only if there is a choice. */
export async function offerTeams(select, container = select) {
  const teams = await listTeams();
  select.append(...teams.map((team) => el("option", { value: team }, team)));
  container.hidden = teams.length < 2;
}

/** Make a select choose the team of a submission. */
export async function offerSubmissionTeams(select, container = select) {
  select.replaceChildren(el("option", { value: "" }, words.team_choose));
  await offerTeams(select, container);
  select.value = defaultTeam();
  select.required = !container.hidden;
}
