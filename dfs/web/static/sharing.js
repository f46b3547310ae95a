// The dialogs that create and end share links.

import { post } from "./api.js";
import { contentDialog, formDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { name, time } from "./format.js";
import { button, copyField } from "./widgets.js";

const LIFETIMES = [["3600", "1 hour"], ["86400", "1 day"], ["604800", "7 days"]];
const LOOPBACK = /^(localhost|127\.[\d.]+|\[::1\])$/;

/** Ask for a link, or for confirmation if `url` is given, and end that link. */
export async function endLinkDialog(url = "") {
  const ended = await formDialog({
    title: "End a share link",
    message: "This cannot be undone. Other links to the same entry keep working, and a running download continues.",
    fields: [!url && { name: "link", label: "Share link", required: true, hint: "Paste the whole link." }],
    action: "End link",
    isDanger: true,
    run: ({ link = url }) => post("share/end", {}, link),
  });
  if (!ended) return false;
  const outcome = h("p.notice.good", { role: "status" }, `The link to ${name(ended.path)} no longer works.`);
  contentDialog({ title: "Link ended", content: outcome });
  return true;
}

function showLink(entry, { url, expires_ms }) {
  const early = "Keep a copy: to end the link early, paste it into “End a share link” in Files.";
  const end = async () => {
    if (await endLinkDialog(url)) dialog.close();
  };
  const dialog = contentDialog({
    title: `Link to ${name(entry.name || entry.path)}`,
    content: [
      copyField("Share link", url),
      LOOPBACK.test(new URL(url).hostname) && h("p.notice.warn", "This address works only on this computer. For other recipients, replace its host, or use ", h("code", "dfs serve --web-url"), " or ", h("code", "dfs web --url"), "."),
      h("p.muted", `Expires ${time(expires_ms)}. ${early}`),
    ],
    actions: [button("End link…", end)],
  });
}

/** Ask for a lifetime, then create and show a link to a file or a directory. */
export async function shareDialog(state, entry) {
  const what = entry.type === "directory" ? "this directory as a ZIP archive, including files that are added later" : "this file, including later changes";
  const link = await formDialog({
    title: `Share ${name(entry.name || entry.path)}`,
    message: `Anyone with the link can download ${what}. No login is needed.`,
    fields: [{ name: "lifetime_s", label: "Expires after", options: LIFETIMES, value: "86400" }],
    action: "Create link",
    run: ({ lifetime_s }) => post("share", { path: entry.path, lifetime_s }),
  });
  if (link) showLink(entry, link);
}
