// Shows a PDF in the browser's own viewer.
//
// The viewer runs a document's script, and does not work in a sandboxed frame. The script can read the document's URL,
// and follow links or submit forms with the session's cookie. The frame therefore gets a blob: URL, which lacks the
// session's token. The blob's type is fixed, so that the content is never parsed as HTML.

import { downloadUrl } from "./api.js";
import { h } from "./dom.js";

/** Download a PDF, and return a frame that shows it. `signal` stops the download and frees the document. */
export async function pdfFrame(path, title, signal) {
  const response = await fetch(downloadUrl(path), { signal });
  if (!response.ok) throw new Error(`the download failed with status ${response.status}`);
  const content = await response.blob();
  signal.throwIfAborted();
  const url = URL.createObjectURL(new Blob([content], { type: "application/pdf" }));
  signal.addEventListener("abort", () => URL.revokeObjectURL(url));
  return h("iframe", { src: `${url}#navpanes=0`, title }); // without thumbnails, which take a third of the dialog
}
