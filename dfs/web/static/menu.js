// A menu of actions below a button. As a popover, it closes on Escape and on a click elsewhere.

import { h } from "./dom.js";
import { button } from "./widgets.js";

const MARGIN_PX = 4;

function item(menu, { label, run, href, refusal, isDanger }) {
  const attributes = { role: "menuitem", class: isDanger ? "destructive" : null };
  if (refusal) return button([label, h("small", refusal)], null, { role: "menuitem", "aria-disabled": "true" });
  if (href) return h("a", { ...attributes, href, download: !href.startsWith("#"), onclick: () => void menu.hidePopover() }, label);
  return button(label, () => (menu.hidePopover(), run()), attributes);
}

/** Open a menu. An action is {label, run or href, isDanger}. One with a `refusal` is disabled, and shows that reason. */
export function openMenu(opener, actions) {
  const menu = h("div.menu", { popover: "auto", role: "menu", "aria-label": opener.ariaLabel });
  const items = actions.filter(Boolean).map((action) => item(menu, action));
  menu.addEventListener("toggle", (event) => event.newState === "closed" && menu.remove());
  menu.addEventListener("keydown", (event) => {
    const index = items.indexOf(document.activeElement);
    const next = { ArrowDown: (index + 1) % items.length, ArrowUp: index - 1, Home: 0, End: -1 }[event.key];
    if (event.key === "Tab") menu.hidePopover(); // returns the focus to the opener, from where Tab continues
    if (next !== undefined) event.preventDefault(), items.at(next).focus();
  });
  menu.append(...items);
  document.body.append(menu);
  opener.focus(); // a popover restores the focus that it found, and Safari does not focus a clicked button
  menu.showPopover();
  const box = opener.getBoundingClientRect();
  const top = box.bottom + menu.offsetHeight + MARGIN_PX < innerHeight ? box.bottom + MARGIN_PX : box.top - menu.offsetHeight - MARGIN_PX;
  menu.style.top = `${scrollY + Math.max(MARGIN_PX, top)}px`;
  menu.style.left = `${scrollX + Math.max(MARGIN_PX, box.right - menu.offsetWidth)}px`;
  items[0].focus();
}

for (const type of ["hashchange", "dfs-logout"]) addEventListener(type, () => document.querySelector(".menu")?.remove());
