// S3 buckets in the file browser: the marks of public and expiring files, the details of an object, and the settings.

import { get, post } from "./api.js";
import { confirmDialog, contentDialog, formDialog } from "./dialogs.js";
import { h, redraw } from "./dom.js";
import { count, name, size, time } from "./format.js";
import { leafOf } from "./paths.js";
import { loadVersioning, versioningSection } from "./versioning.js";
import { badge, button, facts, prose } from "./widgets.js";

const ACCESS = {
  private: "Private: only access keys",
  read: "Everyone can read files",
  download: "Everyone can read and list files",
  upload: "Everyone can upload and delete files",
  public: "Everyone can read, list, upload and delete files",
};
const DAYS_RANGE = [1, 2 ** 31 - 1]; // as in S3
const USER_PREFIX = "x-amz-meta-";
const partly = (extent, text) => (extent === "some" ? `partly ${text}` : text);
const filesOf = (extent) => (extent === "some" ? "some files" : "the files");

/** Render the badges of a file or a directory, given its mark, which may be missing. */
export const markBadges = (mark) => mark && h("span.marks",
  mark.read && badge(partly(mark.read, "public"), "accent") || null,
  mark.write && badge(partly(mark.write, "publicly writable"), "bad") || null,
  mark.expiring && badge(partly(mark.expiring, "expiring"), "warn") || null,
  mark.expires_ms && badge(`expires ${time(mark.expires_ms).slice(0, 10)}`, "warn"));

/** Render what applies to the files of a directory, including those that are uploaded to it. */
export function markNotice(mark) {
  const after = mark?.expiry_days ? `${count(mark.expiry_days, "day")} after their last change` : "from a fixed date on";
  const sentences = [
    mark?.read && `Everyone can read ${filesOf(mark.read)} here through S3, without credentials.`,
    mark?.write && `Everyone can upload or delete ${filesOf(mark.write)} here through S3, without credentials.`,
    mark?.expiring && `${mark.expiring === "some" ? "Some files" : "Files"} here expire and are deleted ${after}${mark.has_other_rules ? "; further rules apply to some" : ""}.`,
  ].filter(Boolean);
  if (!sentences.length) return h("div", { id: "bucket-notice", hidden: true }); // keeps the positions of the following elements
  return h(`div.notice.banner.${mark.write ? "bad" : "warn"}`, { id: "bucket-notice", hidden: false }, sentences.join(" "));
}

const failure = (title) => (error) => void contentDialog({ title, content: h("p.notice.bad", { role: "alert" }, prose(error.message)) });
const section = (title, action, ...content) => h("section.setting", h("header", h("h3", title), action), content);
const pairs = (entries) => (entries.length ? facts(...entries.map((entry) => entry.map(name))) : h("p.muted", "None"));

export async function detailsDialog(path) {
  const title = `Details of ${name(leafOf(path))}`;
  const found = await get("object", { path }).catch(failure(title));
  if (!found) return;
  const { self, etag, tags, mark, headers: { "content-type": type, ...headers } } = found;
  const own = Object.entries(headers).filter(([key]) => key.startsWith(USER_PREFIX));
  contentDialog({
    title,
    content: [
      markBadges(mark),
      pairs([["Content type", type], ["Size", size(self.size)], ["Modified", time(self.mtime_ms)], ["ETag", etag],
        ...Object.entries(headers).filter(([key]) => !key.startsWith(USER_PREFIX))]),
      section("Metadata", null, pairs(own.map(([key, text]) => [key.slice(USER_PREFIX.length), text]))),
      section("Tags", null, pairs(Object.entries(tags))),
    ],
  });
}

const expiryText = (key) => (key.expires_ms ? `expires at ${time(key.expires_ms)}` : "never expires");

/** The operator has no key, and so chooses the one that a setting acts as. By default, it is the one that lasts longest. */
function keyField({ keys }, setting) {
  if (!keys) return null;
  const endOf = (key) => key.expires_ms ?? Number.MAX_SAFE_INTEGER;
  const longestFirst = keys.toSorted((first, second) => endOf(second) - endOf(first));
  return {
    name: "key",
    label: "Acts as the access key",
    value: setting.key?.id,
    options: longestFirst.map((key) => [key.id, `${name(key.name)} (${expiryText(key)})`]),
    hint: keys.length ? "The setting ends when this key is revoked or expires."
      : "First create a key with the rights read, list and write on this bucket.",
  };
}

/** Render why a setting has no effect, or else how long it lasts. */
function lifetime({ problem, is_renamed, key }) {
  if (problem) return h("p.notice.warn", prose(`this has no effect: ${problem}.`));
  if (is_renamed) {
    return h("p.notice.warn", "This public access has no effect, because the policy names the bucket as it was before it "
      + "was renamed. Edit and save the access to apply it again.");
  }
  if (!key) return null;
  const text = `Acts as the access key ${name(key.name)}, which ${expiryText(key)}.`;
  return key.expires_ms ? h("p.notice.warn", `${text} This setting ends then too.`) : h("p.note", text);
}

const save = ({ path, version }, setting) => (values) => post(`bucket/${setting}`, { path }, { ...values, version });
const replaces = (what) => h("p.notice.warn", `Saving replaces ${what}, which this form cannot express.`);

function editAccess(bucket) {
  const { access, prefix, has_deny } = bucket.policy;
  const warning = h("p.notice.bad", "Anyone who can reach the gateway can then replace and delete these files, and fill the cluster. Set a quota.");
  const show = (value) => void (warning.hidden = value !== "upload" && value !== "public");
  show(access);
  return formDialog({
    title: `Access to ${name(leafOf(bucket.path))}`,
    message: has_deny ? h("p.notice.bad", "Saving replaces the current policy and removes its Deny statements. The files that they protect can become public.")
      : access === "custom" && replaces("the current policy"),
    fields: [
      { name: "access", label: "Access", value: access, options: Object.entries(ACCESS), onchange: ({ target }) => show(target.value) },
      warning,
      { name: "prefix", label: "Only for names that begin with", value: prefix, base: bucket.path, placeholder: "the whole bucket", hint: "For a directory, end with a slash: images/" },
      keyField(bucket, bucket.policy),
    ],
    action: "Save",
    run: save(bucket, "access"),
  });
}

const editCors = (bucket) => formDialog({
  title: `CORS of ${name(leafOf(bucket.path))}`,
  message: bucket.cors.is_custom && replaces("the current rules"),
  fields: [{ name: "origins", label: "Allowed origins", value: bucket.cors.origins.join(", "), placeholder: "https://app.example.com", hint: "Separated by commas, or * for all. Their pages may send any request; this grants no access. Leave empty for the gateway's default." }],
  action: "Save",
  run: save(bucket, "cors"),
});

const addRule = (bucket) => formDialog({
  title: `Expire files in ${name(leafOf(bucket.path))}`,
  message: ["The rule also applies to existing files, so older ones are deleted within minutes.", bucket.lifecycle.problem && " The other rules take effect again too."],
  fields: [
    { name: "days", label: "Days after the last change", required: true, range: DAYS_RANGE },
    { name: "prefix", label: "Only for names that begin with", base: bucket.path, placeholder: "the whole bucket", hint: "For a directory, end with a slash: logs/" },
    keyField(bucket, bucket.lifecycle),
  ],
  action: "Add rule",
  isDanger: true,
  run: save(bucket, "expiry"),
});

function ruleText({ prefix, days, date_ms, upload_days, noncurrent_days, noncurrent_count, expires_markers, tags, has_size_filter }) {
  const filters = [prefix && `whose name begins with ${prefix}`, ...Object.entries(tags).map(([key, text]) => `tagged ${key}=${text}`), has_size_filter && "of certain sizes"].filter(Boolean);
  const actions = [days && `expire after ${count(days, "day")}`, date_ms && `expire from ${time(date_ms)} on`, upload_days && `lose unfinished uploads after ${count(upload_days, "day")}`,
    noncurrent_days && `lose old versions after ${count(noncurrent_days, "day")}${noncurrent_count ? `, except the newest ${noncurrent_count}` : ""}`,
    expires_markers && "lose delete markers that hide nothing"].filter(Boolean);
  return name(`${filters.length ? `Files ${filters.join(", ")}` : "All files"} ${actions.join(" and ") || "have a rule without effect"}.`);
}

const removeRule = (bucket, rule) => confirmDialog({ title: "Remove the rule?", message: ruleText(rule), action: "Remove", run: () => save(bucket, "expiry")({ removed_id: rule.id }) });

/** Show the settings of a bucket. After an edit, they are loaded and shown again. */
export async function settingsDialog(path) {
  const title = `Bucket ${name(leafOf(path))}`;
  const bucket = await get("bucket", { path }).catch(failure(title));
  if (!bucket) return;
  const directory = await loadVersioning(bucket.path).catch(failure(title));
  if (!directory) return;
  const { policy, cors, lifecycle } = bucket;
  const action = (text, label, edit) => button(text, async () => {
    const here = location.hash;
    dialog.close();
    await edit(bucket);
    redraw(true); // a request that failed may still have had an effect
    if (location.hash === here) settingsDialog(path);
  }, { "aria-label": label });
  const dialog = contentDialog({
    title,
    content: [
      section("Access", action("Edit", "Edit access", editAccess), lifetime(policy),
        policy.access === "custom" ? [h("p", "A custom policy:"), h("pre", { tabindex: 0 }, policy.document)]
          : h("p", ACCESS[policy.access], policy.prefix && ` whose name begins with ${name(policy.prefix)}`, ".")),
      section("CORS", action("Edit", "Edit CORS", editCors),
        h("p", cors.origins.length ? `${cors.is_custom ? "Custom rules for" : "All requests from"} ${cors.origins.join(", ")}.` : "No rules; the gateway's default applies.")),
      section("Expiry", action("Add rule", "Add an expiry rule", addRule), lifetime(lifecycle),
        lifecycle.rules.length ? h("ul", lifecycle.rules.map((rule) => h("li", h("span", ruleText(rule)), action("Remove", `Remove the rule ${name(rule.id)}`, () => removeRule(bucket, rule)))))
          : h("p", "Files do not expire.")),
      versioningSection(directory, action),
    ],
  });
}
