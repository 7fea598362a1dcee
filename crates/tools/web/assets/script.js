// Adds copy buttons and live updates. Every page also works without this script.
"use strict";

/** @returns {void} */
function showCopyButtons() {
  // Browsers offer the clipboard only to localhost and HTTPS.
  if (!navigator.clipboard) return;
  for (const button of document.querySelectorAll("[data-copy]")) button.removeAttribute("hidden");
}

/**
 * @param {MouseEvent} event
 * @returns {Promise<void>}
 */
async function copy(event) {
  const button = event.target;
  if (!(button instanceof HTMLElement) || !button.hasAttribute("data-copy")) return;
  await navigator.clipboard.writeText(button.previousElementSibling?.textContent ?? "");
  button.textContent = "Copied";
  setTimeout(() => (button.textContent = "Copy"), 1500);
}

/**
 * Whether replacing the region would take away the reader's focus, selection or open details.
 * @param {Element} region
 * @returns {boolean}
 */
function isInUse(region) {
  const selection = getSelection();
  const hasSelection = selection !== null && !selection.isCollapsed && region.contains(selection.anchorNode);
  return hasSelection || region.querySelector(":focus-visible, details[open]") !== null;
}

/**
 * Fetches the page again and replaces its live regions.
 * @returns {Promise<boolean>} whether the server answered with the page
 */
async function refresh() {
  const response = await fetch(location.href, { headers: { "Postroad-Refresh": "1" } });
  if (!response.ok) return false;
  const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
  for (const region of document.querySelectorAll("[data-live]")) {
    const replacement = fresh.getElementById(region.id);
    if (replacement && !isInUse(region)) region.replaceWith(replacement);
  }
  showCopyButtons();
  return true;
}

/**
 * Waits after each request, so that a slow server is asked less often.
 * @param {number} seconds
 * @returns {Promise<void>}
 */
async function keepRefreshing(seconds) {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, seconds * 1000));
    if (document.hidden) continue;
    const isFresh = await refresh().catch(() => false);
    document.getElementById("stale")?.toggleAttribute("hidden", isFresh);
  }
}

showCopyButtons();
document.addEventListener("click", copy);
if (document.body.dataset.refresh) keepRefreshing(Number(document.body.dataset.refresh));
