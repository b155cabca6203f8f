// Updates a DOM tree in place, which preserves focus, selections, scroll positions and input.

/**
 * Makes `old` equal to `next`. Elements with `data-keep` belong to the scripts and stay as they are.
 * @param {Node} old
 * @param {Node} next
 */
export function patch(old, next) {
  if (old.isEqualNode(next)) return;
  if (!(old instanceof Element && next instanceof Element)) {
    old.nodeValue = next.nodeValue;
    return;
  }
  if (old.hasAttribute("data-keep")) return;
  for (const name of old.getAttributeNames()) {
    if (!next.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const [present, wanted] = [childrenByKey(old), childrenByKey(next)];
  // Rows neither come nor go while the user is choosing among them.
  if (old.matches("form tbody:has(:checked)")) {
    for (const [key, child] of present) patch(child, wanted.get(key) ?? child);
    return;
  }
  for (const [key, child] of present) {
    if (!wanted.has(key)) child.remove();
  }
  let cursor = old.firstChild;
  for (const [key, child] of wanted) {
    const match = present.get(key);
    if (match) patch(match, child);
    if (match === cursor) cursor = cursor.nextSibling;
    else old.insertBefore(match ?? child, cursor);
  }
}

/**
 * A child's key is its type, its id, and its position among those that have the same.
 * @param {Element} parent
 * @returns {Map<string, ChildNode>}
 */
function childrenByKey(parent) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  return new Map(
    Array.from(parent.childNodes, (child) => {
      const kind = `${child.nodeName} ${child instanceof Element ? child.id : ""}`;
      counts.set(kind, (counts.get(kind) ?? 0) + 1);
      return [`${counts.get(kind)} ${kind}`, child];
    }),
  );
}
