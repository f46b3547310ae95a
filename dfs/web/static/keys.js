// The operator's view of access keys. A secret exists in the page only while its dialog is open.

import { change, destroy, directoryField, directoryLink, listing, rowButton, toolbar } from "./administration.js";
import { get, post } from "./api.js";
import { contentDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { parseTime } from "./fields.js";
import { count, name, time } from "./format.js";
import { isBelow } from "./paths.js";
import { rightsAt } from "./rights.js";
import { badge, button, copyField, link, prose } from "./widgets.js";

const GRANTS_SHOWN_MAX = 8; // of a key, except in the results of a search
const RIGHTS = [
  ["read", "Read: download files"],
  ["list", "List: see the names of files"],
  ["append", "Append: add files and data, but replace nothing"],
  ["write", "Write: change, rename and delete"],
  ["govern", "Govern: override governance locks and legal holds"],
];
const DURATION = /^[\d.]+\s*[a-z]+$/;

/** Describe the field for the expiry of a key. */
const expiryField = (attributes) => ({
  name: "expires",
  label: "Expires",
  hint: "A duration such as 12h or 90d, a time in this browser's time zone such as 2030-01-31 12:00, or “never”.",
  ...attributes,
});

/** Return an expiry for the server, which would read a time without an offset in its own zone. */
function expiryValue(text = "") {
  if (!/^\d/.test(text) || DURATION.test(text)) return text;
  const timeMs = parseTime(text);
  if (timeMs <= Date.now()) throw new Error(`the time “${text}” is in the past`);
  return new Date(timeMs).toISOString();
}

function keyText(key) {
  const subject = `The access key ${name(key.name)}`;
  if (key.status !== "active") return `${subject} is ${key.status}.`;
  return `${subject} is active, and ${key.expires_ms ? `expires at ${time(key.expires_ms)}` : "never expires"}.`;
}

function grantsText(key) {
  const shown = key.grants.slice(0, GRANTS_SHOWN_MAX);
  const texts = shown.map((grant) => `${grant.rights.join(", ")} on ${name(grant.path)}`);
  if (shown.length < key.grants.length) texts.push(`and ${count(key.grants.length - shown.length, "more grant")}`);
  return `${keyText(key)} It has ${texts.join("; ")}.`;
}

const rightsField = (rights = ["read", "list"]) => h("fieldset.field", h("legend", "Rights"), RIGHTS.map(([value, label]) =>
  h("label.choice", h("input", { type: "checkbox", name: "rights", value, checked: rights.includes(value) }), label)));

function showSecret(key) {
  if (!key) return;
  const file = `${key.name}.key`, href = URL.createObjectURL(new Blob([key.key_file], { type: "application/octet-stream" }));
  const dialog = contentDialog({
    title: `Credentials of ${name(key.name)}`,
    content: [
      h("p.notice.warn", "Save the secret now. It is shown only once."),
      copyField("Access key ID", key.access_key_id),
      copyField("Secret access key", key.secret_access_key),
      h("p.note", prose("These are for S3 clients and for this dashboard. The key file is for `dfs login FILE`, mounts and the library; make it private with `chmod 600 FILE`.")),
    ],
    actions: h("a.button.primary", { href, download: file, autofocus: true }, "Download key file"),
  });
  dialog.addEventListener("close", () => URL.revokeObjectURL(href));
}

const create = (state) => change(state, {
  title: "Create an access key",
  fields: [
    { name: "name", label: "Name", required: true, autofocus: true, placeholder: "backup" },
    directoryField("", "Where the key's user starts; created if missing. You can grant more directories afterwards."),
    rightsField(),
    expiryField({ placeholder: "never" }),
  ],
  action: "Create",
  run(values, data) {
    const body = { name: values.name, rights: data.getAll("rights"), expires: expiryValue(values.expires) };
    return post("keys/create", { path: values.path }, body);
  },
  done: grantsText,
}).then(showSecret);

/** Only a key that expires has this field, and one that has expired needs a new expiry. */
function newExpiryField({ expires_ms }) {
  if (!expires_ms) return null;
  const hasExpired = expires_ms <= Date.now();
  const placeholder = hasExpired ? `expired at ${time(expires_ms)}` : `unchanged: ${time(expires_ms)}`;
  return expiryField({ required: hasExpired, placeholder });
}

const rotate = (state, key) => change(state, {
  title: `Rotate ${name(key.name)}?`,
  message: "The key gets a new secret. Its key file, S3 secrets, sessions and share links stop working at once. If you chose its S3 secret, restart the gateways with a new one.",
  fields: [newExpiryField(key)],
  action: "Rotate",
  isDanger: true,
  run: ({ expires }) => post("keys/rotate", { id: key.id, expires: expiryValue(expires) }),
  done: keyText,
}).then(showSecret);

/** Render the bucket settings that act as a key. If they cannot be listed, say so rather than prevent a revocation. */
const settingsOf = (key, isAffected = () => true) => get("keys/settings", { id: key.id }).then(({ entries }) => entries.filter(isAffected)).then(
  (entries) => entries.length > 0 && [h("p", "These bucket settings act as this key, and stop too:"), h("ul.summary", entries.map(({ path, kind }) =>
    h("li", h("span", name(path)), h("span.muted", kind === "policy" ? "public access" : "expiry of files"))))],
  (error) => h("p.notice.warn", "Public access and expiry that this key has set stop too, but cannot be listed now. ", prose(error.message)));

const revoke = async (state, key) => destroy(state, {
  title: `Revoke ${name(key.name)}?`,
  message: [h("p", "Every client, S3 credential, session and share link of this key stops working, including credentials that were chosen for a gateway. This cannot be undone. Its files are kept."), await settingsOf(key)],
  action: "Revoke",
  run: () => post("keys/revoke", { name: key.name, id: key.id }),
  done: keyText,
});

/** Add a grant, or change the rights of `grant`. Its path is not in a field, which would drop line breaks. */
const setGrant = (state, key, grant) => change(state, {
  title: grant ? `Rights of ${name(key.name)} on ${name(grant.path)}` : `Grant a directory to ${name(key.name)}`,
  message: grant && "Share links, transfers, locks and bucket settings end if they need a right that you remove.",
  fields: [!grant && directoryField("", "Created if missing. If the key has a grant for this directory, its rights are replaced."), rightsField(grant?.rights)],
  action: grant ? "Save" : "Grant",
  run: ({ path = grant.path }, data) => post("keys/grants/set", { id: key.id, path }, { rights: data.getAll("rights") }),
  done: grantsText,
});

async function removeGrant(state, key, grant) {
  const others = key.grants.filter((one) => one !== grant), kept = new Set(rightsAt(others, grant.path));
  return destroy(state, {
    title: `Remove the grant of ${name(key.name)} on ${name(grant.path)}?`,
    message: [h("p", "The share links, transfers, locks and bucket settings that need this grant end. The files and the key's other grants are kept."),
      kept.size > 0 && h("p.notice.warn", `A grant above this directory still gives the key these rights here: ${[...kept].join(", ")}.`),
      await settingsOf(key, ({ path }) => isBelow(path, grant.path) && !rightsAt(others, path).length)],
    action: "Remove",
    run: () => post("keys/grants/remove", { id: key.id, path: grant.path }),
    done: grantsText,
  });
}

const isMissing = ({ data }, key, grant) => key.status !== "revoked" && data.missing_paths.includes(grant.path);

function statusOf(state, key) {
  const hasEffect = key.grants.some((grant) => !isMissing(state, key, grant));
  return key.status === "active" && !hasEffect ? "no effect" : key.status;
}

/** The ID keeps a focused button from being reused for another grant. */
function grantItem(state, key, grant) {
  const subject = `the grant of ${name(key.name)} on ${name(grant.path)}`;
  return h("li", { id: `grant ${key.id} ${grant.path}` },
    h("div", directoryLink(grant.path), h("p.note", grant.rights.join(", "), grant.groups.length > 0 && ` · GID ${grant.groups.join(", ")}`),
      isMissing(state, key, grant) && h("p.note.failure", "No effect: this directory was renamed or deleted.")),
    key.status !== "revoked" && [key.grants.length > 1 && rowButton("Remove", subject, () => removeGrant(state, key, grant), { class: "danger" }),
      rowButton("Edit", subject, () => setGrant(state, key, grant))]);
}

function grantList(state, key) {
  const shown = state.query.search ? key.grants : key.grants.slice(0, GRANTS_SHOWN_MAX);
  return h("ul.grants", shown.map((grant) => grantItem(state, key, grant)),
    shown.length < key.grants.length && h("li", h("a.muted", { href: link("keys", { ...state.query, page: 0, search: key.name }) }, `Show all ${count(key.grants.length, "grant")}`)));
}

const row = (state) => (key) => [
  [h("strong", name(key.name)), statusOf(state, key) !== "active" && h("p.note.narrow", statusOf(state, key))],
  badge(statusOf(state, key), { active: "good", revoked: "" }[statusOf(state, key)] ?? "warn"),
  grantList(state, key),
  h("span.muted", key.expires_ms ? time(key.expires_ms) : "Never"),
  key.status !== "revoked" && h("div.buttons", rowButton("Add grant", `to ${name(key.name)}`, () => setGrant(state, key)),
    rowButton("Rotate", name(key.name), () => rotate(state, key)), rowButton("Revoke", name(key.name), () => revoke(state, key), { class: "danger" })),
];

export const keys = {
  title: "Keys",
  load: ({ query }) => get("keys", query),
  render(state) {
    const { all, search = "" } = state.query;
    return [
      toolbar(state, "Access keys", "search", "Search keys",
        h("a.button", { href: link("keys", all ? { search } : { search, all: 1 }) }, all ? "Hide revoked" : "Show revoked"),
        button("Create key", () => create(state), { class: "primary" })),
      listing(state, state.data, {
        id: "keys",
        columns: ["Name|subject", "Status|wide", "Grants|grow", "Expires|wide", "|num"],
        row: row(state),
        none: search ? "No access key matches." : "There are no access keys.",
        note: "A key gives a user or a program rights on its directories, through S3, a mount or this dashboard.",
      }),
    ];
  },
};
