// Keeps a click on the control at which the user has aimed. The rules hold for the whole page:
//
// - A double click acts once. Its first click may have removed a row, closed a dialog or opened a directory, so the
//   second one would activate whatever is under the pointer then.
// - A poll does not change a list while the pointer is on one of its controls (`isAiming`).
// - Notices float above the page, so they move nothing (`.notices` in style.css).

const CONTROLS = "a, button, input, select, textarea, label, summary";
// Each click on these counts. A menu closes when its button is pressed again, so that click must reopen it.
const REPEATABLE = "input, select, textarea, label, .step, [aria-haspopup=menu]";
const AIM_MAX_MS = 30_000; // a pointer that has rested for longer no longer keeps a list out of date

let firstControl = null; // of the latest series of clicks; null if it began outside any control
let lastMove = null;

function isStray({ detail: clickCount, target }) {
  if (clickCount < 2) return false;
  const control = target.closest(CONTROLS);
  if (!firstControl) return control !== null; // a double click on text still selects it
  // A label forwards its click to its field.
  const isSame = control === firstControl || (control !== null && control === firstControl.control);
  return !(isSame && control.matches(REPEATABLE));
}

function dropIfStray(event) {
  if (!isStray(event)) return;
  event.preventDefault();
  event.stopImmediatePropagation();
}

function onMouseDown(event) {
  if (event.detail === 1) firstControl = event.target.closest(CONTROLS);
  dropIfStray(event); // it would take the focus from a dialog that has just opened
}

/** Whether the pointer is on a control of a list, so that new data could put another action under it. */
export function isAiming() {
  if (!lastMove || performance.now() - lastMove.timeStamp > AIM_MAX_MS) return false;
  const element = document.elementFromPoint(lastMove.clientX, lastMove.clientY);
  return Boolean(element?.closest(CONTROLS)?.closest(".listing"));
}

addEventListener("mousedown", onMouseDown, { capture: true });
addEventListener("click", dropIfStray, { capture: true });
addEventListener("pointermove", (event) => (lastMove = event));
addEventListener("pointerout", (event) => {
  if (!event.relatedTarget) lastMove = null; // the pointer has left the window, or a finger the screen
});
