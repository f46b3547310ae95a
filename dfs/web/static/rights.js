// What the session may do at a path, as in dfs/net/grants.py. The masters enforce it; the page only explains it in advance.

import { isBelow } from "./paths.js";

export const directoryOf = ({ session, query }) => query.path ?? session.root;
export const rightsAt = (grants, path) => grants.filter((grant) => isBelow(path, grant.path)).flatMap(({ rights }) => rights);
export const isGranted = ({ session }, path) => rightsAt(session.grants, path).length > 0;
export const may = (state, right, path = directoryOf(state)) => rightsAt(state.session.grants, path).includes(right);

/** Whether a directory can be shown. An ancestor of a grant lists the names that lead to it, and needs no right. */
export const mayBrowse = (state, path = directoryOf(state)) =>
  may(state, "list", path) || (state.session.shows_ancestors && state.session.grants.some((grant) => grant.path !== path && isBelow(grant.path, path)));

export function refusal(state, path, ...rights) {
  const missing = rights.find((right) => !may(state, right, path));
  return missing && `Your key lacks the “${missing}” right`;
}
