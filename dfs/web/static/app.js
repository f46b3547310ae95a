// The application: login, routing, polling and the page frame.

import { onDownloadClick, reportFailedDownload } from "./actions.js";
import * as api from "./api.js";
import * as cluster from "./cluster.js";
import { h, patch, redraw } from "./dom.js";
import { files, trash } from "./files.js";
import { duration } from "./format.js";
import { keys } from "./keys.js";
import { isAiming } from "./pointer.js";
import { quotas } from "./quotas.js";
import { snapshots } from "./snapshots.js";
import * as uploads from "./uploads.js";
import { badge, button, empty, icon, prose } from "./widgets.js";

const USER_VIEWS = { files, trash };
const CLUSTER_VIEWS = { overview: cluster.overview, servers: cluster.nodes, durability: cluster.durability, space: cluster.space, history: cluster.history };
const OPERATOR_VIEWS = { ...CLUSTER_VIEWS, ...USER_VIEWS, snapshots, quotas, keys };
const STALE_S = 15; // a sample of this age is no longer presented as current
const state = { session: null, cluster: null, view: null, query: {}, data: null, errors: {}, notice: null, loginError: "" };
const views = () => (state.session.is_operator ? OPERATOR_VIEWS : state.session.grants.some(({ rights }) => rights.includes("list")) ? USER_VIEWS : { files });
const accessOf = (session) => JSON.stringify(session?.grants); // when it changes, the loaded data is out of date
const pending = {}; // by key of `state`, the newest request in progress

/** Fetch `state[key]`. The result is ignored if a newer request has superseded it, or if `isUnwanted()` by then. */
async function load(key, fetcher, isUnwanted = () => false) {
  const mine = (pending[key] = Promise.resolve(fetcher()));
  const [value, error] = await mine.then((found) => [found], (caught) => [state[key], caught]);
  if (pending[key] !== mine) return;
  delete pending[key];
  if (error?.code === "login_required") return endSession(error.message);
  if (!error && isUnwanted()) return;
  const access = accessOf(state.session);
  [state[key], state.errors[key]] = [value, error];
  if (state.session && (accessOf(state.session) !== access || !Object.values(views()).includes(state.view))) route();
  redraw();
}

/** The session also tells why an archive broke off after its download had started. */
async function loadSession() {
  if (!api.hasToken()) return;
  const earlier = state.session;
  await load("session", () => api.get("session"));
  if (state.session) uploads.setUser(state.session.name);
  const failure = state.session?.archive_failure;
  if (earlier && failure && failure.id !== earlier.archive_failure?.id) reportFailedDownload(state, failure);
}

const loadCluster = () => state.session?.is_operator && load("cluster", () => api.get("cluster"));
const loadData = (isUnwanted) => state.session && load("data", () => state.view.load?.(state), isUnwanted);

function pollData() {
  if (state.errors.data) loadData();
  else if (!state.view?.isLoadedOnce) loadData(isAiming);
}

function endSession(message) {
  api.forgetToken();
  for (const key of Object.keys(pending)) delete pending[key];
  Object.assign(state, { session: null, cluster: null, view: null, data: null, errors: {}, loginError: message });
  redraw();
}

async function logIn(credential) {
  try {
    await api.logIn(credential);
    await loadSession();
  } catch (error) {
    state.loginError = error.message;
    if (!state.session) loadSession(); // a used link may be opened again by a browser that is still logged in
  }
  redraw();
}

/** Only the dashboard process can end a session, so without its reply the page stays logged in. */
async function logOut() {
  try {
    await api.post("logout");
  } catch (error) {
    if (error.code !== "login_required") {
      const text = `You are not logged out, and the session is still valid: ${error.message}. Try again.`;
      state.notice = h("p.notice.bad", { role: "alert" }, prose(text));
      redraw();
      return;
    }
  }
  history.replaceState(null, "", "/");
  uploads.setUser(null);
  endSession("");
}

function route() {
  if (location.hash.startsWith("#login=")) {
    const code = location.hash.slice("#login=".length);
    history.replaceState(null, "", "/");
    return logIn({ code });
  }
  if (!state.session) return loadSession(), redraw();
  const [name, query] = location.hash.slice(2).split(/\?(.*)/);
  const view = Object.hasOwn(views(), name) ? views()[name] : Object.values(views())[0];
  Object.assign(state, { view, query: Object.fromEntries(new URLSearchParams(query)), data: null, notice: null });
  delete state.errors.data;
  loadData();
  loadCluster();
  scrollTo(0, 0);
  redraw();
}

function loginPage() {
  const field = (label, attributes) => h("label", label, h("input", { required: true, spellcheck: "false", ...attributes }));
  const onsubmit = (event) => (event.preventDefault(), logIn(Object.fromEntries(new FormData(event.target))));
  const onchange = async ({ target }) => {
    logIn({ key_file: await target.files[0].slice(0, 65536).text() });
    target.value = "";
  };
  return h("main.login", { id: "login" }, h("form.card", { onsubmit },
    h("h1", h("img", { src: "/static/icon.svg", alt: "" }), "Log in to dfs"),
    h("p.notice.bad", { role: "alert", hidden: !state.loginError }, prose(state.loginError)),
    h("p.notice.accent", { hidden: !uploads.isActive() }, "Your uploads continue when you log in again."),
    field("Access key ID", { name: "key_id", autocomplete: "username" }),
    field("Secret access key", { name: "secret", type: "password", autocomplete: "current-password" }),
    h("button.primary", "Log in"),
    h("p.or", "or"),
    button("Choose a key file…", () => document.getElementById("key-file").click()),
    h("input", { id: "key-file", type: "file", hidden: true, onchange }),
    h("p.note", prose("An access key opens its files. To manage the cluster, log in as the operator: `dfs web --link` prints a login link."))));
}

function toggleTheme() {
  const root = document.documentElement;
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.setItem("theme", (root.dataset.theme = isDark ? "light" : "dark"));
}

function dismissNotice() {
  state.notice = null;
  redraw();
}

/** Render a warning that lasts as long as its cause, and the outcome of the user's last action. */
function notices(warning) {
  const dismiss = button("×", dismissNotice, { class: "dismiss", "aria-label": "Dismiss" });
  return h("div.notices",
    warning && h("p.notice.bad", { role: "alert" }, prose(warning)),
    state.notice && h("div.outcome", state.notice.cloneNode(true), dismiss));
}

function page() {
  const { session, view, errors } = state;
  const isClusterView = Object.values(CLUSTER_VIEWS).includes(view);
  const isStale = Boolean(errors.cluster) || state.cluster?.age_s > STALE_S;
  const health = state.cluster && (isStale ? "unknown" : state.cluster.status.health);
  const failure = errors.cluster ?? errors.session ?? (isClusterView && health === "unreachable" ? null : errors.data);
  const warning = failure?.message ?? (isStale && `the last sample of the cluster is ${duration(state.cluster.age_s)} old`);
  document.title = `${health && health !== "healthy" ? `(${health}) ` : ""}${view.title} · ${session.cluster}`;
  return [
    h("header.top",
      h("a.brand", { href: "#/", title: `dfs ${session.version}` }, h("img", { src: "/static/icon.svg", alt: "" }), session.cluster),
      h("span", { id: "verdict", role: "status" }, health && badge(health)),
      h(`nav.tabs.${session.is_operator ? "many" : ""}`, { "aria-label": "Views" }, Object.entries(views()).map(([name, one]) => h("a", { href: `#/${name}`, "aria-current": one === view && "page" }, one.title))),
      h("div.account", h("span.muted.wide", session.name), button(icon("theme"), toggleTheme, { "aria-label": "Switch between light and dark" }), button("Log out", logOut))),
    h("main", { id: view.title },
      h("h1.unseen", view.title),
      notices(warning),
      h(`div.view.${isClusterView && isStale ? "stale" : ""}`, isClusterView && !state.cluster ? empty("Loading…") : view.render(state))),
  ];
}

function render() {
  const waiting = () => h("main", empty(state.errors.session ? prose(`${state.errors.session.message}; retrying`) : "Loading…"));
  patch(document.getElementById("app"), h("div", state.session ? page() : api.hasToken() ? waiting() : loginPage()));
}

function onDrag(event) {
  const directory = state.view?.dropTarget?.(state);
  event.preventDefault(); // otherwise the browser leaves the page to show the file
  event.dataTransfer.dropEffect = directory ? "copy" : "none";
  document.body.classList.toggle("dropping", Boolean(directory) && event.type === "dragover");
  if (event.type !== "drop" || !directory) return;
  for (const item of event.dataTransfer.items) {
    const entry = item.webkitGetAsEntry();
    if (entry) uploads.addEntry(directory, entry);
    else if (item.kind === "file") uploads.add(directory, item.getAsFile());
  }
}

let frame = 0;
addEventListener("dfs-redraw", () => (frame ||= setTimeout(() => ((frame = 0), render()), 16)));
addEventListener("dfs-reload", () => (loadData(), redraw()));
addEventListener("hashchange", route);
addEventListener("click", (event) => onDownloadClick(state, event));
for (const type of ["dragover", "dragleave", "drop"]) addEventListener(type, onDrag);

const poll = (key, loader, intervalMs) => setInterval(() => pending[key] || document.hidden || loader(), intervalMs);
poll("cluster", loadCluster, 1000);
poll("session", loadSession, 2000);
poll("data", pollData, 5000);

document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "";
route();
