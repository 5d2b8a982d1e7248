// Builds elements, and changes the document to match them.
//
// A view builds its whole content anew for each change. `patch` then copies only the differences, so focus, selection
// and scrolling stay. Strings only ever become text nodes and values of attributes: nothing here parses HTML.

const SVG = "http://www.w3.org/2000/svg";

/** Characters that would hide or reorder the text around them. */
const INVISIBLE = /[^\P{Cc}\n\t]|[\p{Bidi_Control}\u200b\u2028\u2029\ufeff]/gu;

/** Return a text with escapes in place of its invisible characters. CRLF, as in HTTP, is an ordinary line break. */
export function visible(text) {
  const lines = text.replace(/\r+\n/g, "\n");
  return lines.replace(INVISIBLE, (found) => `\\u${found.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/** Return an HTML element. Attributes and children that are null, undefined or false are left out. */
export function html(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** Return an SVG element, as `html` does. */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS(SVG, tag), attributes, children);
}

function isGiven(value) {
  return value !== null && value !== undefined && value !== false;
}

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    // The Content-Security-Policy forbids the attribute `style`, but not the property.
    if (name === "style") Object.assign(element.style, value);
    else if (isGiven(value)) element.setAttribute(name, value);
  }
  element.append(...nodes(children));
  return element;
}

function nodes(children) {
  const given = children.flat(Infinity).filter((child) => isGiven(child) && child !== "");
  return given.map((child) => (child instanceof Node ? child : document.createTextNode(visible(String(child)))));
}

/** Give an element these children. An old child is kept for a new one with the same tag and `data-key`. */
export function patch(parent, ...children) {
  patchChildren(parent, nodes(children));
}

function identity(node) {
  return `${node.nodeName} ${node.dataset?.key ?? ""}`;
}

function patchChildren(parent, wanted) {
  const unused = new Map();
  for (const old of [...parent.childNodes].reverse()) {
    if (!unused.has(identity(old))) unused.set(identity(old), []);
    unused.get(identity(old)).push(old);
  }
  const result = wanted.map((node) => {
    const old = unused.get(identity(node))?.pop();
    if (old) patchNode(old, node);
    return old ?? node;
  });
  for (const old of [...unused.values()].flat()) old.remove();
  let next = parent.firstChild;
  for (const node of result) {
    if (node === next) {
      next = next.nextSibling;
    } else if (node.contains(document.activeElement)) {
      // An element that is moved loses the focus, so those before it give way.
      while (next !== node) {
        const passed = next;
        next = next.nextSibling;
        passed.remove();
      }
      next = node.nextSibling;
    } else {
      parent.insertBefore(node, next);
    }
  }
}

function patchNode(old, node) {
  const isField = node.matches?.("input[value], select");
  const value = node.value;
  if (old.nodeName === "DETAILS") node.open = old.open;
  if (!old.isEqualNode(node)) {
    if (node.nodeType === Node.TEXT_NODE) {
      old.data = node.data;
      return;
    }
    for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value: text } of node.attributes) {
      if (name === "style") old.style.cssText = text;
      else if (old.getAttribute(name) !== text) old.setAttribute(name, text);
    }
    patchChildren(old, [...node.childNodes]);
  }
  if (isField && old.value !== value) old.value = value;
}
