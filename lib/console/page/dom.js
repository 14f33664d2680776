// Builds elements. Strings become text nodes or attribute values, and never markup.

const SVG_TAGS = new Set(["svg", "path"]);

/**
 * Creates an element. The name may have classes, as in `div.card.wide`.
 * @param {string} name
 * @param {Record<string, string | false | undefined>} [attributes]
 * @param {...(Child | Child[])} children
 */
export function h(name, attributes = {}, ...children) {
  const [tag, ...classes] = name.split(".");
  const namespace = SVG_TAGS.has(tag) ? "http://www.w3.org/2000/svg" : "http://www.w3.org/1999/xhtml";
  const element = /** @type {HTMLElement} */ (document.createElementNS(namespace, tag));
  element.classList.add(...classes.filter(Boolean));
  for (const [attribute, value] of Object.entries(attributes)) {
    if (typeof value === "string") setAttribute(element, attribute, value);
  }
  element.append(...nodes(children.flat()));
  return element;
}

/** @param {Child[]} children */
function nodes(children) {
  return children.flatMap((child) => (child ? [typeof child === "string" ? new Text(child) : child] : []));
}

/**
 * @param {HTMLElement} element
 * @param {string} name
 * @param {string} value
 */
function setAttribute(element, name, value) {
  // The content security policy forbids the attribute, but not the property.
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

/**
 * Changes the content of `parent` in place, so that focus, selection and scrolling survive a refresh. The new
 * elements must have no listeners, since they may be dropped.
 * @param {Node} parent
 * @param {Child[]} children
 */
export function update(parent, children) {
  const wanted = nodes(children);
  for (const extra of [...parent.childNodes].slice(wanted.length)) extra.remove();
  wanted.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.appendChild(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (old instanceof Text) {
      if (old.data !== node.nodeValue) old.data = node.nodeValue ?? "";
    } else updateElement(/** @type {HTMLElement} */ (old), /** @type {HTMLElement} */ (node));
  });
}

/**
 * @param {HTMLElement} old
 * @param {HTMLElement} wanted
 */
function updateElement(old, wanted) {
  // Details stay as the user has left them.
  if (old instanceof HTMLDetailsElement && old.className === wanted.className) {
    wanted.toggleAttribute("open", old.open);
  }
  for (const name of old.getAttributeNames().filter((name) => !wanted.hasAttribute(name))) old.removeAttribute(name);
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) !== value) setAttribute(old, name, value);
  }
  update(old, [...wanted.childNodes]);
}

/**
 * @param {string} label
 * @param {(button: HTMLElement) => void} click
 */
export function button(label, click) {
  const element = h("button", { type: "button" }, label);
  element.addEventListener("click", () => click(element));
  return element;
}
