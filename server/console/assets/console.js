// Keeps a page of the console up to date. It fetches the page again, and copies the elements that
// have the attribute data-live. Every page also works without this script.
"use strict";

const pauseMs = 3000;
const timeoutMs = 15000;
const toggle = document.getElementById("live");
const stale = document.getElementById("stale");
let paused = false;

// isInUse reports whether an update of part would disturb the user: it has the focus or selected
// text, or the pointer is on one of its links.
function isInUse(part) {
  const selection = getSelection();
  return part.contains(document.activeElement) || part.querySelector("a:hover") !== null ||
    (!selection.isCollapsed && selection.containsNode(part, true));
}

// patch makes node equal to wanted. It keeps the nodes that it can, and so their scroll positions.
function patch(node, wanted) {
  if (node.isEqualNode(wanted)) return;
  if (node.nodeName !== wanted.nodeName || node.nodeType !== Node.ELEMENT_NODE) {
    node.replaceWith(wanted);
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  const children = [...node.childNodes];
  const wantedChildren = [...wanted.childNodes];
  wantedChildren.forEach((child, i) => i < children.length ? patch(children[i], child) : node.append(child));
  children.slice(wantedChildren.length).forEach((child) => child.remove());
}

// update returns false if the node does not send the same page, for example after the session has ended.
async function update() {
  const response = await fetch(document.body.dataset.update, {
    headers: { "Tkcoord-Update": "1" },
    signal: AbortSignal.timeout(timeoutMs),
  });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if (!page.body.dataset.update) return false;
  Object.assign(document.body.dataset, page.body.dataset);
  for (const part of document.querySelectorAll("[data-live]")) {
    const wanted = page.getElementById(part.id);
    if (wanted && !isInUse(part)) patch(part, wanted);
  }
  return true;
}

async function keepUpdating() {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, pauseMs * (1 + Number(document.body.dataset.skippedUpdates))));
    if (!paused && !document.hidden) stale.hidden = await update().catch(() => false);
  }
}

if (toggle && document.body.dataset.update) {
  toggle.hidden = false;
  toggle.addEventListener("click", () => {
    paused = !paused;
    toggle.textContent = paused ? "Paused" : "Live";
    toggle.classList.toggle("paused", paused);
  });
  keepUpdating();
}
