// Keeps a page's settings in the URL, so that a reload, Back or a copied link shows the same view.

const split = () => location.hash.split("?");

/** The value of a parameter in the URL; null without it. */
export const parameter = (name) => new URLSearchParams(split()[1]).get(name);

/** Sets a parameter, or removes it if it is empty. That neither reloads the page nor adds to the browser's history. */
export function setParameter(name, value) {
  const [page, query] = split();
  const parameters = new URLSearchParams(query);
  if (value) parameters.set(name, value);
  else parameters.delete(name);
  const text = parameters.toString();
  history.replaceState(history.state, "", `${page || "#/"}${text && "?"}${text}`);
}

/** Gives a field or a select its value from the URL, and saves its changes there. Returns it. */
export function boundToUrl(name, control) {
  const value = parameter(name);
  const isOffered = !control.options || [...control.options].some((option) => option.value === value);
  if (value !== null && isOffered) control.value = value;
  control.addEventListener("input", () => setParameter(name, control.value));
  return control;
}
