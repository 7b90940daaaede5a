// DOM helpers. They never parse HTML, so keys and values cannot inject markup.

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

/** Cancels every dialog of `ask`. */
export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.dispatchEvent(new Event("cancel"));
}

/**
 * Shows a form in a dialog. `fields` is a list of {name, label, type, value, options, required, help}; the result
 * is an object by name, or null.
 */
export function ask(title, { text = "", fields = [], yes = "OK", danger = false, before } = {}) {
  return new Promise((resolve) => {
    const inputs = fields.map((field) => {
      const { name, label, help, options, type = "text", value, ...rest } = field;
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
    const form = h(
      "form",
      {
        onsubmit: (event) => {
          event.preventDefault();
          const answer = {};
          for (const field of fields) {
            const input = form.elements[field.name];
            answer[field.name] = field.type === "checkbox" ? input.checked : input.value;
          }
          finish(answer);
        },
      },
      h("h2", {}, title),
      text && h("p", {}, text),
      before,
      inputs,
      h(
        "p",
        { className: "buttons" },
        h("button", { type: "button", onclick: () => finish(null) }, "Cancel"),
        h("button", { type: "submit", className: danger ? "danger" : "primary" }, yes),
      ),
    );
    dialog.append(form);
    dialog.addEventListener("cancel", (event) => {
      event.preventDefault();
      finish(null);
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}
