"use strict";
// Replaces the changed parts of the page, and sorts and filters the list of runs.

const pulse = document.getElementById("pulse");
const table = document.querySelector("table.runs");
// The pending HTML of each part, by id, while the user looks at one of its images.
const waiting = new Map();
// Whether the user has expanded or collapsed a section, by its title.
const folds = new Map();

function isInUse(place) {
  const slider = place.querySelector("[type=range]");
  const held = ":popover-open, [type=range]:active, .frames > :checked:not(:last-of-type)";
  return place.querySelector(held) || slider?.value !== slider?.max;
}

function put(id, html) {
  const place = document.getElementById(id) ?? Object.assign(table.tBodies[0].insertRow(), { id });
  if (isInUse(place)) return;
  waiting.delete(id);
  if (!html && place.matches("tr")) return place.remove();

  // Keep the user's state: the focus, ticked boxes and folds.
  const focused = document.activeElement.id;
  const ticked = [...place.querySelectorAll("[type=checkbox]:checked")].map((one) => one.id);
  place.innerHTML = html;
  for (const one of place.querySelectorAll("[type=checkbox]")) one.checked = ticked.includes(one.id);
  for (const one of place.querySelectorAll("summary")) {
    one.parentElement.open = folds.get(one.textContent) ?? one.parentElement.open;
  }
  if (focused) document.getElementById(focused)?.focus({ preventScroll: true });
}

addEventListener("click", ({ target }) => {
  if (target.matches("summary")) folds.set(target.textContent, !target.parentElement.open);
});

// --- the list of runs ---

// At first the run with the newest change is at the top.
let column = table?.tHead.rows[0].cells.length - 1;
let isRising = false;

function order(one, other) {
  const [a, b] = [one.cells[column], other.cells[column]];
  const sign = isRising ? 1 : -1;
  if (a.dataset.value === undefined) return sign * a.textContent.localeCompare(b.textContent, "en", { numeric: true });
  const [x, y] = [Number(a.dataset.value), Number(b.dataset.value)];
  // A run without a value is last, in both directions.
  return Number.isNaN(x) - Number.isNaN(y) || sign * (x - y) || 0;
}

function arrange() {
  if (!table) return;
  const wanted = document.getElementById("filter").value.toLowerCase();
  const body = table.tBodies[0];
  const rows = [...body.rows];
  for (const row of rows) row.hidden = !row.textContent.toLowerCase().includes(wanted);
  const matches = rows.filter((row) => !row.hidden).length;
  document.getElementById("matches").textContent = wanted && rows.length ? `${matches} of ` : "";
  // Only rows that are out of place move, so that a click or the focus in another one is not lost.
  let next = body.firstElementChild;
  for (const row of rows.sort(order)) {
    if (row === next) next = row.nextElementSibling;
    else body.insertBefore(row, next);
  }
  for (const head of table.tHead.rows[0].cells) {
    head.ariaSort = head.cellIndex !== column ? null : isRising ? "ascending" : "descending";
  }
  document.getElementById("compare").disabled = body.querySelectorAll(":checked").length < 2;
}

table?.closest("form").addEventListener("input", arrange);
// Enter would submit the form, which compares runs.
document.getElementById("filter")?.addEventListener("keydown", (event) => {
  if (event.key === "Enter") event.preventDefault();
});
table?.tHead.addEventListener("click", ({ target }) => {
  if (!target.matches("button")) return;
  const chosen = target.parentElement.cellIndex;
  isRising = column === chosen ? !isRising : true;
  column = chosen;
  arrange();
});
arrange();

// After Back, Chromium restores the ticks without an input event, and Firefox drops them.
table?.closest("form").addEventListener("submit", () => {
  history.replaceState([...table.querySelectorAll(":checked")].map((one) => one.id), "");
});
addEventListener("pageshow", () => {
  for (const one of table?.querySelectorAll("[type=checkbox]") ?? []) one.checked ||= history.state?.includes(one.id);
  setTimeout(arrange);
});

// --- the changes ---

// The page polls, because a browser opens only six lasting connections to a server, for all its tabs together.
const POLL_MS = 1000;
let version = document.body.dataset.version;
let isGone = false;

async function poll() {
  const answer = await fetch(`changes?since=${version}`);
  if (answer.status === 403) return "not admitted: open the address that the dashboard has printed";
  if (answer.status === 404) {
    isGone = true;
    return "this run's folder is gone";
  }
  const changes = await answer.json();
  if (isGone || changes.start !== (document.body.dataset.start ?? "")) {
    location.reload();
    return "another run has this folder";
  }
  version = changes.version;
  for (const [id, html] of Object.entries(changes.parts)) waiting.set(id, html);
  for (const [id, html] of waiting) put(id, html);
  if (Object.keys(changes.parts).length) arrange();
  return "live";
}

async function follow() {
  if (!document.hidden) {
    const text = await poll().catch(() => "not connected");
    if (pulse.textContent !== text) pulse.textContent = text;
  }
  setTimeout(follow, POLL_MS);
}

follow();
