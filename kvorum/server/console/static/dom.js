// DOM helpers. They never parse HTML, so keys and values cannot inject markup.

import { count, decode, encode, show, size } from "/console/bytes.js";

/** An element with properties, handlers (onclick …), attributes (aria-…, data-…, role) and children. */
export function h(tag, given = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(given)) {
    if (value === undefined || value === null || value === false) continue;
    if (name in element && name !== "list" && !name.includes("-")) element[name] = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  add(element, children);
  return element;
}

/** An SVG element. */
export function s(tag, attributes = {}, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  add(element, children);
  return element;
}

function add(element, children) {
  for (const child of children.flat(Infinity)) {
    if (child !== undefined && child !== null && child !== false) element.append(child);
  }
}

/** Replaces the element's children. */
export function fill(element, ...children) {
  element.replaceChildren();
  add(element, children);
  return element;
}

const identityOf = (control) => control.dataset.act ?? control.href ?? control.textContent;

/** As `fill`, for a refresh: keeps the scroll positions of tables, and the focus on the same link or button. */
export function redraw(element, ...children) {
  const focused = element.contains(document.activeElement) ? identityOf(document.activeElement) : null;
  const positions = Array.from(element.querySelectorAll(".scroll"), (one) => [one.scrollLeft, one.scrollTop]);
  fill(element, children);
  element.querySelectorAll(".scroll").forEach((one, at) => one.scrollTo(...(positions[at] ?? [0, 0])));
  if (focused !== null) [...element.querySelectorAll("a, button")].find((one) => identityOf(one) === focused)?.focus({ preventScroll: true });
}

/** Shows a notification for a few seconds and announces it to screen readers. */
export function say(text, kind = "") {
  const line = h("p", { className: `message ${kind}` }, text);
  const messages = document.getElementById("messages");
  messages.append(line);
  while (messages.children.length > 4) messages.firstChild.remove();
  setTimeout(() => line.remove(), kind === "bad" ? 12000 : 5000);
}

/** Wraps a button's action: disables the button while it runs and reports errors. */
export function doing(action) {
  return async (event) => {
    const button = event?.currentTarget;
    if (button) button.disabled = true;
    try {
      await action(event);
    } catch (error) {
      if (error.name !== "AbortError") say(error.message, "bad");
    } finally {
      if (button) {
        button.disabled = false;
        if (document.activeElement === document.body) button.focus({ preventScroll: true }); // disabling it removed the focus
      }
    }
  };
}

export function button(text, action, given = {}) {
  return h("button", { type: "button", onclick: doing(action), ...given }, text);
}

/** The first items, and a button that shows the next ones. */
export function inBatches(items, render, first, batch = 1000) {
  const onclick = () => more.replaceWith(fill(document.createDocumentFragment(), inBatches(items.slice(first), render, batch, batch)));
  const more = h("button", { type: "button", className: "link", onclick }, `and ${count(items.length - first)} more`);
  return [items.slice(0, first).map(render), items.length > first && more];
}

/** The start of a value on one line, cut at a character, with a button that shows the rest. */
export function abridged(value, length) {
  const text = decode(value);
  const start = text === null ? value.slice(0, length) : encode(Array.from(text.slice(0, 2 * length)).slice(0, length).join(""));
  const shown = h("bdi", {}, show(start));
  const onclick = () => (fill(shown, show(value)), more.remove());
  const more = h("button", { type: "button", className: "link", onclick }, `… ${size(value.length - start.length)} more`);
  return [shown, start.length < value.length && more];
}

/** Cancels every dialog of `ask`. */
export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.dispatchEvent(new Event("cancel"));
}

/**
 * Shows a form in a dialog. `fields` is a list of {name, label, type, value, options, required, help}; the result
 * is an object by name, or null. The dialog stays open until `submit` has succeeded with that object, and shows its
 * errors. `draft` (see drafts.js) keeps the input if the dialog is closed other than by its buttons.
 */
export function ask(title, { text = "", fields = [], yes = "OK", danger = false, before, submit, draft } = {}) {
  return new Promise((resolve) => {
    const inputs = fields.map((field) => {
      const { name, label, help, options, type = "text", value: initial, ...rest } = field;
      const value = draft?.get()?.[name] ?? initial;
      const id = `ask-${name}`;
      const input = options
        ? h("select", { id, name, ...rest }, options.map((one) => h("option", { value: one, selected: one === value }, one)))
        : type === "textarea"
          ? h("textarea", { id, name, value: value ?? "", rows: 6, spellcheck: false, ...rest })
          : h("input", { id, name, type, value: type === "checkbox" ? "on" : (value ?? ""), checked: type === "checkbox" && !!value, spellcheck: false, autocomplete: "off", ...rest });
      return h("p", { className: "field" }, h("label", { htmlFor: id }, label), input, help && h("small", {}, help));
    });
    const dialog = h("dialog", { "aria-label": title });
    const finish = (answer) => {
      dialog.close();
      dialog.remove();
      resolve(answer);
    };
    const problem = h("div", { role: "alert" });
    const confirm = h("button", { type: "submit", className: danger ? "danger" : "primary" }, yes);
    const entered = () => Object.fromEntries(fields.map(({ name, type }) => [name, form.elements[name][type === "checkbox" ? "checked" : "value"]]));
    const form = h(
      "form",
      {
        oninput: () => draft?.set(entered()),
        onsubmit: async (event) => {
          event.preventDefault();
          const answer = entered();
          confirm.disabled = true;
          try {
            await submit?.(answer);
            draft?.discard();
            finish(answer);
          } catch (error) {
            if (dialog.isConnected) fill(problem, h("p", { className: "problem" }, error.message));
            else say(error.message, "bad");
          } finally {
            confirm.disabled = false;
          }
        },
      },
      h("h2", {}, title),
      text && h("p", {}, text),
      before,
      draft?.get() && h("p", { className: "notice" }, "Your unsaved input was restored."),
      inputs,
      problem,
      h(
        "p",
        { className: "buttons" },
        h("button", { type: "button", onclick: () => (draft?.discard(), finish(null)) }, "Cancel"),
        confirm,
      ),
    );
    dialog.append(form);
    dialog.addEventListener("cancel", (event) => {
      event.preventDefault();
      if (draft?.get()) say(`Your input is kept until you open “${title}” again.`);
      finish(null);
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}
