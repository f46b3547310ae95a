// Starts downloads. The browser tells neither the page nor the user why one was refused, so the page asks first.

import { post, tokenUrl } from "./api.js";
import { h } from "./dom.js";

const EMPTY_FILE_STATUS = 416; // it has no first byte

export const archiveUrl = (path) => tokenUrl("archive", { path });

/** The link is not in the page, so no listener sees its click. */
const save = (href) => h("a", { href, download: true }).click();

/** Start a download, or throw the error with which the dashboard refuses it. */
export async function startDownload(url) {
  const response = await fetch(url, { headers: { Range: "bytes=0-0" } }).catch(() => {
    throw new Error("the dashboard process does not answer");
  });
  if (!response.ok && response.status !== EMPTY_FILE_STATUS) {
    const fromProxy = { message: `the server answered with the HTTP status ${response.status}` };
    const refusal = await response.json().catch(() => fromProxy);
    throw new Error(refusal.message);
  }
  await response.body?.cancel(); // an archive ignores the range
  save(url);
}

/**
 * Start the download of some entries of a directory. Their names do not fit in a URL, so they are sent first.
 * Return the names that no longer exist; if there are any, nothing is downloaded.
 */
export async function downloadSelection(path, names) {
  const { selection, missing } = await post("selection", { path }, names);
  if (!missing.length) save(tokenUrl("archive", { path, selection }));
  return missing;
}
