// Builds and updates elements. Strings always become text nodes, so a name supplied by a user is never parsed as markup.

/**
 * @param {string} tag
 * @param {Record<string, string | false | undefined>} attributes
 * @param {Content[]} children
 * @returns {HTMLElement}
 */
export function element(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "string") node.setAttribute(name, value);
  }
  node.append(...flatten(children));
  return node;
}

/** @type {(content: Content) => (Node | string)[]} */
const flatten = (content) => (Array.isArray(content) ? content.flatMap(flatten) : content ? [content] : []);

/** Elements are reused only for the same role. @type {(node: Node) => string} */
const identity = (node) => `${node.nodeName} ${node instanceof HTMLElement ? (node.dataset.key ?? "") : ""}`;

/**
 * Gives `target` the children of `source`. It changes nodes in place, so that a refresh keeps the focus, the text
 * selection and the scroll positions.
 * @param {Element} target
 * @param {Element} source
 */
export function patchChildren(target, source) {
  const wanted = [...source.childNodes];
  const identities = new Set(wanted.map(identity));
  for (const old of [...target.childNodes]) if (!identities.has(identity(old))) old.remove();
  const existing = new Set([...target.childNodes].map(identity));
  for (const [index, node] of wanted.entries()) {
    const old = target.childNodes[index];
    if (!old || !existing.has(identity(node))) target.insertBefore(node, old ?? null);
    else if (identity(old) !== identity(node)) old.replaceWith(node);
    else if (old instanceof HTMLElement && node instanceof HTMLElement) patch(old, node);
    else if (old.nodeValue !== node.nodeValue) old.nodeValue = node.nodeValue;
  }
  while (target.childNodes.length > wanted.length) target.lastChild?.remove();
}

/** @type {(old: HTMLElement, node: HTMLElement) => void} */
function patch(old, node) {
  for (const name of new Set([...old.getAttributeNames(), ...node.getAttributeNames()])) {
    const value = node.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue;
    // The content security policy forbids setting styles as an attribute.
    if (name === "style") old.style.cssText = node.style.cssText;
    else if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  if (old instanceof HTMLInputElement && old !== document.activeElement) old.value = old.defaultValue;
  if ("chart" in old && "chart" in node) old.chart = node.chart;
  else patchChildren(old, node);
}
