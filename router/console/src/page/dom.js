// Describes elements as plain values, and updates the document to match them.
//
// Strings become text nodes, never markup, so hostile keys and values are harmless. An update keeps the existing
// elements, so focus, selection and a click in progress survive it.

const SVG = "http://www.w3.org/2000/svg";
const PROPERTIES = new Set(["value", "checked"]);
const descriptions = new WeakMap();

/**
 * Describes an element: `el("li.note", { title }, "text", child)`. Children that are null or false are omitted.
 *
 * Special attributes: `on...` sets a handler, `--name` sets a CSS variable, and a new `key` replaces the element.
 * `off` disables a button but keeps it focusable.
 */
export function el(name, attributes, ...children) {
  const [tag, ...classes] = name.split(".");
  const { off, ...all } = attributes ?? {};
  all.class = [...classes, all.class].filter(Boolean).join(" ") || null;
  if (tag === "button") all.type ??= "button";
  if (off) Object.assign(all, { "aria-disabled": "true", onclick: (event) => event.preventDefault() });
  return { tag, attributes: all, children: present(children) };
}

/** Updates the children of `parent` to match the descriptions. */
export function draw(parent, ...children) {
  updateChildren(parent, present(children));
}

/** Returns a function that calls `describe` only if its `inputs` differ from the last ones. Updates then skip the result. */
export function remembered() {
  let last = null;
  return (inputs, describe) => {
    if (!last || inputs.some((input, index) => input !== last.inputs[index])) last = { inputs, result: describe() };
    return last.result;
  };
}

/**
 * A titled section of the page. `note` and `tools` follow the title.
 *
 * A card without children is hidden. It keeps its place, so that the cards after it keep their focus and input.
 */
export function card(id, { title, note, tools }, ...children) {
  const header = el("header", null, el("h2", null, title), el("span.note", null, note), tools);
  return el("section.card", { id, key: id, hidden: !present(children).length }, header, children);
}

/** The ids of the hidden cards in these descriptions. */
export function hiddenCards(content) {
  return present(content).flatMap(({ tag, attributes, children }) =>
    tag === "section" && attributes.hidden ? [attributes.id] : tag === "div" ? hiddenCards(children) : [],
  );
}

/** A line drawing of 20 by 20 units. */
export function icon(path) {
  return el("svg.glyph", { viewBox: "0 0 20 20", "aria-hidden": "true" }, el("path", { d: path }));
}

/** A drop-down list. `options` are pairs of value and text. */
export function select(id, label, options, value, choose) {
  const attributes = { id, "aria-label": label, value, onchange: (event) => choose(event.target.value) };
  return el(
    "select",
    attributes,
    options.map(([option, text]) => el("option", { value: option }, text)),
  );
}

/** A row of buttons, of which one is pressed. `options` are pairs of value and text. */
export function segments(label, options, value, choose, off) {
  const button = ([option, text]) =>
    el("button", { "aria-pressed": String(option === value), onclick: () => choose(option), off }, text);
  return el("div.segments", { role: "group", "aria-label": label }, options.map(button));
}

function present(children) {
  const kept = children.flat(Infinity).filter((child) => child != null && child !== false);
  return kept.map((child) => (typeof child === "object" ? child : String(child)));
}

function updateChildren(parent, children) {
  let node = parent.firstChild;
  for (const child of children) {
    if (!node || !fits(node, child)) {
      const created = create(parent, child);
      if (node) node.replaceWith(created);
      else parent.append(created);
      node = created;
    }
    if (typeof child !== "string") update(node, child);
    else if (node.data !== child) node.data = child;
    node = node.nextSibling;
  }

  // Remove the nodes that are left over.
  while (node) {
    const next = node.nextSibling;
    node.remove();
    node = next;
  }
}

function fits(node, child) {
  if (typeof child === "string") return node.nodeType === Node.TEXT_NODE;
  const old = descriptions.get(node);
  return old?.tag === child.tag && old.attributes.key === child.attributes.key;
}

function create(parent, child) {
  if (typeof child === "string") return document.createTextNode(child);
  const drawing = child.tag === "svg" || parent.namespaceURI === SVG;
  return drawing ? document.createElementNS(SVG, child.tag) : document.createElement(child.tag);
}

function update(element, description) {
  if (descriptions.get(element) === description) return;
  const old = descriptions.get(element)?.attributes ?? {};
  const { attributes } = description;
  descriptions.set(element, description);

  // Children come first, because the value of a `select` needs its options.
  updateChildren(element, description.children);
  for (const name in old) if (!(name in attributes)) set(element, name, null);
  for (const name in attributes) {
    const current = PROPERTIES.has(name) && element.localName !== "option" ? element[name] : old[name];
    if (attributes[name] !== current) set(element, name, attributes[name]);
  }
}

function set(element, name, value) {
  if (name === "key") return;
  if (name.startsWith("on") || PROPERTIES.has(name)) element[name] = value;
  // The content security policy forbids the attribute `style`, but allows this.
  else if (name.startsWith("--")) element.style.setProperty(name, value);
  else if (value == null || value === false) element.removeAttribute(name);
  else element.setAttribute(name, value === true ? "" : value);
}
