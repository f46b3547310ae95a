// The preview of a file. Text becomes a text node, and media goes to <img>, <audio> or <video>, which run no script.

import { downloadUrl, get, tokenUrl } from "./api.js";
import { contentDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { name, size, time } from "./format.js";
import { leafOf, originalOf } from "./paths.js";
import { pdfFrame } from "./pdf.js";
import { button, empty, prose } from "./widgets.js";

const DIRECTIONS = { ArrowLeft: -1, ArrowRight: 1 };
const INTERRUPTED = "The file could not be loaded. Open it again to retry.";
const UNPLAYABLE = "This browser cannot play the file. Its format is not supported, or it is damaged.";
const SOUND_ONLY = "This browser can play only the sound. The file has no picture, or its format is not supported.";
const titleOf = (path) => name(leafOf(originalOf(path)));
const problem = (error) => h("p.notice.bad", { role: "alert" }, prose(error.message));

function picture({ path, version }) {
  const image = h("img", { src: tokenUrl("media", { path, version }), alt: `Preview of ${titleOf(path)}` });
  image.onerror = () => image.replaceWith(empty("The browser cannot display this image. It may be damaged."));
  return image;
}

/** Return the browser's player. `tag` is "audio" or "video". */
function player(tag, { path, version }, signal) {
  const src = tokenUrl("media", { path, version });
  const media = h(tag, { src, controls: true, preload: "metadata", "aria-label": `Preview of ${titleOf(path)}` });
  media.onerror = () => {
    const isInterrupted = media.error.code === MediaError.MEDIA_ERR_NETWORK;
    media.replaceWith(empty(isInterrupted ? INTERRUPTED : UNPLAYABLE));
  };
  media.onloadedmetadata = () => {
    // A browser that can decode only the audio track reports no error.
    if (media.videoWidth === 0) media.before(h("p.notice.warn", { role: "status" }, SOUND_ONLY));
  };
  signal.addEventListener("abort", () => {
    media.removeAttribute("src");
    media.load(); // frees the connection
  });
  return media;
}

function pdfViewer({ path }, signal) {
  // Without a viewer, as on many phones, the frame would save the document under a random name.
  if (!navigator.pdfViewerEnabled) return empty("This browser has no PDF viewer. Download the file to read it.");
  const placeholder = empty("Loading…");
  pdfFrame(path, `Preview of ${titleOf(path)}`, signal).then(
    (frame) => placeholder.replaceWith(frame),
    () => placeholder.replaceWith(empty(INTERRUPTED)),
  );
  return placeholder;
}

function body({ kind, text, self }, signal) {
  if (kind === "image") return picture(self);
  if (kind === "audio" || kind === "video") return player(kind, self, signal);
  if (kind === "pdf") return pdfViewer(self, signal);
  if (kind === "binary") return empty("This file's format has no preview.");
  return text ? h("pre", { tabindex: 0, role: "region", "aria-label": "File content" }, text.replace(/\r\n?/g, "\n")) : empty("This file is empty.");
}

/** Return the facts and the content of a file. `signal` is aborted when they are no longer shown. */
function fileView(path, signal) {
  const [facts, view] = [h("span.muted", { role: "status" }), h("div.preview", empty("Loading…"))];
  const choice = h("select", { onchange: () => load(choice.value) }, h("option", { value: "" }, "Automatic"));
  const load = async (encoding) => {
    const [found, error] = await get("preview", { path, encoding }).then((value) => [value], (caught) => [null, caught]);
    if (signal.aborted || choice.value !== encoding) return; // the user has chosen again
    view.replaceChildren(error ? problem(error) : body(found, signal));
    if (error) return;
    const { self, shown_size: shown } = found;
    facts.textContent = [shown < self.size ? `First ${size(shown)} of ${size(self.size)}` : size(self.size), time(self.mtime_ms), found.encoding].filter(Boolean).join(" · ");
    if (choice.length > 1 || !(["text", "binary"].includes(found.kind) || /\.svg$/i.test(originalOf(path)))) return;
    choice.append(...found.encodings.map((one) => h("option", one)));
    choice.parentElement.hidden = false;
  };
  load("");
  return [h("div.preview-facts", facts, h("label", { hidden: true }, "Text encoding", choice)), view];
}

/** Show a file. With a `sequence` from `fileSequence`, buttons and the arrow keys step to the other files. */
export function previewDialog(path, sequence = null) {
  let shown = new AbortController();
  let steps = Promise.resolve(); // in turn, so that each key press counts while a page of the listing loads
  const stepButton = (label, direction) => button(label, () => step(direction), { class: "step", hidden: !sequence, "aria-label": `${label} file` });
  const buttons = new Map([[-1, stepButton("Previous", -1)], [1, stepButton("Next", 1)]]);
  const download = h("a.button", { download: true }, "Download");
  const dialog = contentDialog({ title: "", isLarge: true, actions: [...buttons.values(), download] });
  const [title, content] = dialog.children;
  const markEnds = () => buttons.forEach((one, direction) => (one.ariaDisabled = !sequence?.mayHave(path, direction)));

  function show(next) {
    shown.abort();
    [path, shown] = [next, new AbortController()];
    [title.textContent, download.href] = [titleOf(path), downloadUrl(path)];
    content.replaceChildren(...fileView(path, shown.signal));
  }

  function step(direction) {
    steps = steps.then(async () => {
      const next = await sequence.neighbor(path, direction, () => !dialog.open);
      if (next && dialog.open) buttons.get(direction).focus(), show(next); // the focus may be in the old content
      markEnds();
    }).catch((error) => content.append(problem(error)));
  }

  dialog.addEventListener("keydown", (event) => {
    const isTaken = event.altKey || event.ctrlKey || event.metaKey || event.shiftKey || event.target.matches("select, audio, video");
    if (sequence && !isTaken && event.key in DIRECTIONS) event.preventDefault(), step(DIRECTIONS[event.key]);
  });
  dialog.addEventListener("close", () => shown.abort());
  dialog.classList.toggle("stepping", Boolean(sequence));
  title.ariaLive = "polite";
  show(path);
  markEnds();
}
