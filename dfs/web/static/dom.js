// Builds elements and updates the page in place. Text only ever becomes text nodes; nothing is parsed as HTML.

const SVG = new Set(["svg", "rect", "path", "line", "text", "g", "circle"]);
const EVENTS = ["onclick", "onsubmit", "onchange", "oninput", "onpointermove", "onpointerleave"];
const isShown = (value) => value !== null && value !== undefined && value !== false;

/** Create an element: h("a.button", {href: "#/"}, "text", child, [more]). The attributes are optional. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));
  for (const [name, value] of Object.entries(children[0]?.constructor === Object ? children.shift() : {})) {
    if (EVENTS.includes(name)) element[name] = value;
    else if (isShown(value)) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter(isShown));
  return element;
}

/** A button that is focused or held down must not become the button of another row, which has another label. */
function isReusable(current, node) {
  if (current.nodeName !== node.nodeName || current.id !== node.id) return false;
  return node.nodeName !== "BUTTON" || current.ariaLabel === node.ariaLabel;
}

/** Make the children of `old` equal to those of `fresh`. Nodes are reused, which keeps focus, selection and input. */
export function patch(old, fresh) {
  const wanted = [...fresh.childNodes];
  wanted.forEach((node, index) => {
    const current = old.childNodes[index];
    if (!current) old.append(node);
    else if (!isReusable(current, node)) current.replaceWith(node);
    else if (node.nodeType === Node.TEXT_NODE) {
      if (current.data !== node.data) current.data = node.data;
    } else {
      for (const { name } of [...current.attributes]) if (!node.hasAttribute(name)) current.removeAttribute(name);
      for (const { name, value } of node.attributes) if (current.getAttribute(name) !== value) current.setAttribute(name, value);
      for (const name of EVENTS) current[name] = node[name];
      if (node.type === "checkbox" && node.onchange) current.checked = node.checked; // a click detaches it from the attribute
      patch(current, node);
    }
  });
  while (old.childNodes.length > wanted.length) old.lastChild.remove();
}

/** Ask the application to render again; with `reload`, after fetching the current view's data. */
export const redraw = (reload = false) => dispatchEvent(new Event(reload ? "dfs-reload" : "dfs-redraw"));
