// Building blocks for all views. Data is inserted only as text, never as HTML.

export const find = (selector, within = document) => within.querySelector(selector);

const nodes = (content) => [content].flat(Infinity).filter((part) => part !== null && part !== undefined && part !== false && part !== "");

/** Create an element. Properties that start with "on" become listeners; the rest become attributes. */
export function make(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== null && value !== undefined) element.setAttribute(name, value);
  }
  element.append(...nodes(children));
  return element;
}

export const written = (text) => make("span", { class: "written" }, text);
export const quiet = (...text) => make("span", { class: "quiet" }, text);
/** Create a message, with the parts between backticks set as code. */
export const prose = (text) =>
  make("span", { class: "written prose" }, text.split(/`([^`]+)`/).map((part, place) => (place % 2 ? make("code", {}, part) : part)));
export const note = (...text) => make("p", { class: "note" }, text);
export const failure = (text) => make("p", { class: "notice bad" }, prose(text));
export const empty = (title, hint) => make("div", { class: "empty" }, make("strong", {}, title), make("p", {}, prose(hint)));

/** Create a status label. Each tone ("good", "warn", "bad") also has its own symbol. */
export const badge = (tone, text) => make("span", { class: `badge ${tone}` }, text);

/** Create a list of [label, value] pairs, omitting those whose value is null. */
export const facts = (pairs, kind = "facts") =>
  make("dl", { class: kind }, pairs.map(([label, value]) => value !== null && make("div", {}, make("dt", {}, label), make("dd", {}, value))));

export const listed = (texts, count = texts.length) => [
  texts.map((text, place) => [place ? " " : "", make("span", { class: "entry" }, written(text), place < texts.length - 1 && ",")]),
  count > texts.length && quiet(` and ${(count - texts.length).toLocaleString("en")} more`),
];

export const clientName = (client) => client.name || `session ${client.session}`;
export const clientsOf = (clients, count) => listed(clients.map(clientName), count);

/** List an object's holders, and count those beyond `shown`. */
export const holdersOf = (row, shown = 10) => [
  clientsOf(row.holders.slice(0, shown), row.holders.length),
  row.has_unlisted_holders && quiet(" and possibly others"),
];

export function command(text) {
  const copy = make("button", { type: "button", "data-focus": `copy ${text}` }, "Copy");
  copy.addEventListener("click", async () => {
    await navigator.clipboard.writeText(text);
    copy.textContent = "Copied";
    setTimeout(() => (copy.textContent = "Copy"), 1500);
  });
  return make("div", { class: "command" }, make("code", {}, text), copy);
}

/**
 * Ask for confirmation. Resolves to null if the user declines, and otherwise to the text in the input.
 *
 * The input is shown only if it has a label, `field`.
 */
export function confirmed(title, text, action, { field = "", value = "", decline = "Cancel" } = {}) {
  const dialog = find("#confirm");
  find("h2", dialog).textContent = title;
  find("p", dialog).textContent = text;
  const [cancel, accept] = dialog.querySelectorAll("button");
  accept.textContent = action;
  cancel.textContent = decline;
  const input = find("input", dialog);
  input.value = value;
  find("label span", dialog).textContent = field;
  find("label", dialog).hidden = !field;
  dialog.showModal();
  input.select();
  return new Promise((resolve) => {
    const end = (isAccepted) => {
      dialog.close();
      resolve(isAccepted ? input.value : null);
    };
    accept.onclick = () => end(true);
    input.onkeydown = (event) => {
      if (event.key !== "Enter") return;
      event.preventDefault(); // the key would also press the button that regains the focus
      end(true);
    };
    cancel.onclick = dialog.oncancel = () => end(false);
  });
}

addEventListener("hashchange", () => find("#confirm[open]")?.oncancel()); // it belongs to the page that was left

const expanded = new Set(); // the ids of open details, which follow a job from one list to another
addEventListener("click", ({ target }) => {
  const details = target.closest("summary")?.parentElement;
  if (details) expanded[details.open ? "delete" : "add"](details.dataset.id);
});

const shown = new WeakMap(); // the data last rendered in each element, to skip unchanged renders
let pressed = null; // replacing the element under a pressed mouse button would swallow the click
addEventListener("pointerdown", (event) => (pressed = event.target));
for (const name of ["pointerup", "pointercancel", "contextmenu"]) addEventListener(name, () => (pressed = null));

/** Make the next `show` render the element even if its data is unchanged. */
export const invalidate = (element) => shown.delete(element);

/** Re-render an element if its data changed, preserving the focus, open details and scroll position. */
export function show(element, data, content) {
  const text = JSON.stringify(data);
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && element.contains(selection.anchorNode); // the user may be copying
  if (shown.get(element) === text || (shown.has(element) && (isSelected || element.contains(pressed)))) return;
  shown.set(element, text);
  const focused = element.contains(document.activeElement) ? document.activeElement.dataset.focus : null;
  const scrolled = [...element.querySelectorAll("pre")].map((each) => each.scrollTop);
  element.replaceChildren(...nodes(content(data)));
  element.querySelectorAll("details").forEach((each) => (each.open = expanded.has(each.dataset.id)));
  element.querySelectorAll("pre").forEach((each, place) => scrolled[place] && (each.scrollTop = scrolled[place]));
  if (!focused) return;
  const places = [...element.querySelectorAll("[data-focus]:not(:disabled)")];
  (places.find((each) => each.dataset.focus === focused) ?? places[0])?.focus({ preventScroll: true });
}
