// The URL fragment names the view, its prefix and the open object: #/variables?prefix=shop%2F&object=KEY

import { make } from "./dom.js";

export function route() {
  const [path, query] = location.hash.split("?");
  const values = new URLSearchParams(query);
  return { view: path.slice(2) || "overview", prefix: values.get("prefix") ?? "", object: values.get("object") ?? "" };
}

/** Return the fragment of the current route with these changes. */
export function link(changes) {
  const { view, ...values } = { ...route(), ...changes };
  const query = String(new URLSearchParams(Object.entries(values).filter(([, value]) => value)));
  return `#/${view}${query && "?"}${query}`;
}

export const isShown = (...views) => views.includes(route().view);

/** Create a button that opens an object's details. */
export const nameButton = (row, text = row.name) =>
  make(
    "button",
    { class: "name written", type: "button", "data-focus": `${row.kind} ${row.key}`, onclick: () => (location.hash = link({ object: row.key })) },
    text,
  );
