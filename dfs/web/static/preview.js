// The preview of a file. Text becomes a text node, and an image is shown only by <img>, which runs no script.

import { downloadUrl, get, tokenUrl } from "./api.js";
import { contentDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { name, size, time } from "./format.js";
import { leafOf, originalOf } from "./paths.js";
import { empty, prose } from "./widgets.js";

function picture({ path, version }) {
  const image = h("img", { src: tokenUrl("image", { path, version }), alt: `Preview of ${name(leafOf(originalOf(path)))}` });
  image.onerror = () => image.replaceWith(empty("The browser cannot display this image. It may be damaged."));
  return image;
}

function body({ kind, text, self }) {
  if (kind === "image") return picture(self);
  if (kind === "binary") return empty("This file is neither text nor an image, so it has no preview.");
  return text ? h("pre", { tabindex: 0, role: "region", "aria-label": "File content" }, text.replace(/\r\n?/g, "\n")) : empty("This file is empty.");
}

export function previewDialog(path) {
  const [facts, view] = [h("span.muted", { role: "status" }), h("div.preview", empty("Loading…"))];
  const choice = h("select", { onchange: () => load(choice.value) }, h("option", { value: "" }, "Automatic"));
  const load = async (encoding) => {
    const [found, error] = await get("preview", { path, encoding }).then((value) => [value], (caught) => [null, caught]);
    if (choice.value !== encoding) return; // the user has chosen again
    view.replaceChildren(error ? h("p.notice.bad", { role: "alert" }, prose(error.message)) : body(found));
    if (error) return;
    const { self, shown_size: shown } = found;
    facts.textContent = [shown < self.size ? `First ${size(shown)} of ${size(self.size)}` : size(self.size), time(self.mtime_ms), found.encoding].filter(Boolean).join(" · ");
    if (choice.length > 1 || (found.kind === "image" && !/\.svg$/i.test(originalOf(path)))) return;
    choice.append(...found.encodings.map((one) => h("option", one)));
    choice.parentElement.hidden = false;
  };
  contentDialog({
    title: name(leafOf(originalOf(path))),
    isLarge: true,
    content: [h("div.preview-facts", facts, h("label", { hidden: true }, "Text encoding", choice)), view],
    actions: h("a.button", { href: downloadUrl(path), download: true }, "Download"),
  });
  load("");
}
