// Keeps the page up to date while it is visible, and sends the job actions.

import { readLogs } from "./log.js";
import { patch } from "./patch.js";

const INTERVAL_MS = 1000;
const TIMEOUT_MS = 10_000;
const MAX_NAMED_JOBS = 10;

let updatedAt = Date.now();

/** @param {string} id */
const element = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @returns {Promise<void>} */
async function refresh() {
  const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) return showStale("Refused: mete ui was restarted. Open the new link that it printed.");
  patch(document.body, new DOMParser().parseFromString(await response.text(), "text/html").body);
  updatedAt = Date.now();
}

/** @param {string} why */
function showStale(why) {
  const age = Math.round((Date.now() - updatedAt) / 1000) + Number(document.body.dataset.age);
  element("age").textContent = age < 120 ? `${age}s old` : `${Math.floor(age / 60)}m old`;
  // A screen reader announces every change of an alert.
  if (element("connection").textContent !== why) element("connection").textContent = why;
}

/** @param {() => Promise<void>} step */
async function poll(step) {
  const began = performance.now();
  if (document.hidden) return document.addEventListener("visibilitychange", () => poll(step), { once: true });
  await step().catch(() => showStale("Disconnected: mete ui does not answer. Check that it, and any tunnel, still runs."));
  setTimeout(poll, Math.max(INTERVAL_MS / 4, began + INTERVAL_MS - performance.now()), step);
}

/**
 * Asks before cancelling, and adds the answer for a protected context to `fields`.
 * @param {URLSearchParams} fields
 * @returns {boolean}
 */
function isConfirmed(fields) {
  const jobs = fields.getAll("job");
  if (fields.get("verb") !== "cancel" || jobs.length === 0) return true;
  const more = jobs.length > MAX_NAMED_JOBS ? ` and ${jobs.length - MAX_NAMED_JOBS} more` : "";
  const question = `Cancel ${jobs.slice(0, MAX_NAMED_JOBS).join(", ")}${more}?`;
  const context = document.body.dataset.protected;
  if (!context) return confirm(question);
  const answer = prompt(`${question}\nThe context is protected. Type '${context}' to continue.`);
  fields.set("context", answer ?? "");
  return answer !== null;
}

/**
 * @param {string} tone
 * @param {string} text
 */
function notify(tone, text) {
  Object.assign(element("notice"), { className: `banner ${tone}`, textContent: text, tabIndex: 0 });
  element("notice").scrollIntoView({ block: "nearest" });
}

document.addEventListener("submit", async (event) => {
  const form = /** @type {HTMLFormElement} */ (event.target);
  if (form.method !== "post") return;
  event.preventDefault();
  const body = new URLSearchParams();
  new FormData(form, event.submitter).forEach((value, name) => body.append(name, String(value)));
  if (!isConfirmed(body)) return;
  notify("", "Sending…");
  try {
    const response = await fetch(form.action, { method: "POST", body });
    const text = response.status === 403 ? "Nothing was done: this link is no longer valid." : await response.text();
    notify(response.ok ? "good" : "bad", text);
    if (response.ok) form.reset();
  } catch {
    notify("bad", "mete ui did not answer, so the change may not have been made.");
  }
});

// Enter in a checkbox would press the form's first button.
document.addEventListener("keydown", (event) => {
  const { key, target } = event;
  if (key === "Enter" && target instanceof HTMLInputElement && target.form?.method === "post") event.preventDefault();
});

document.addEventListener("change", ({ target }) => {
  if (!(target instanceof HTMLInputElement) || !target.form) return;
  if (target.name === "mine") target.form.submit();
  if (target.id !== "all") return;
  for (const box of target.form.querySelectorAll("input")) box.checked = target.checked && !box.disabled;
});

poll(refresh);
poll(readLogs);
