"use strict";
// Replaces the changed parts of the page, and sorts and filters the list of runs.

const pulse = document.getElementById("pulse");
const table = document.querySelector("table.runs");
// The pending HTML of each part, by id, while one of its images is enlarged.
const waiting = new Map();
// Whether the user has expanded or collapsed a section, by its title.
const folds = new Map();

function put(id, html) {
  const place = document.getElementById(id) ?? Object.assign(table.tBodies[0].insertRow(), { id });
  if (!html && place.matches("tr")) return place.remove();
  if (place.querySelector(":target")) return waiting.set(id, html);

  // Keep the user's state: the focus, ticked boxes, and a selected frame other than the latest.
  const focused = document.activeElement.id;
  const ticked = [...place.querySelectorAll("[type=checkbox]:checked")].map((one) => one.id);
  const frame = place.querySelector(".film input:checked:not(:last-of-type)")?.ariaLabel;
  place.innerHTML = html;
  for (const one of place.querySelectorAll("input")) {
    if (ticked.includes(one.id) || (frame && one.ariaLabel === frame)) one.checked = true;
  }
  for (const one of place.querySelectorAll("summary")) {
    one.parentElement.open = folds.get(one.textContent) ?? one.parentElement.open;
  }
  if (focused) document.getElementById(focused)?.focus({ preventScroll: true });
}

addEventListener("hashchange", () => {
  const parts = [...waiting];
  waiting.clear();
  for (const [id, html] of parts) put(id, html);
});

addEventListener("click", ({ target }) => {
  if (target.matches("summary")) folds.set(target.textContent, !target.parentElement.open);
});

// The slider follows a finger or a pressed mouse button.
addEventListener("pointermove", (event) => {
  const under = event.buttons ? document.elementFromPoint(event.clientX, event.clientY) : null;
  if (under?.matches(".film label")) under.control.checked = true;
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
  // Only rows that are out of place move, so that a click or the focus in another one is not lost.
  let next = body.firstElementChild;
  for (const row of rows.sort(order)) {
    if (row === next) next = row.nextElementSibling;
    else body.insertBefore(row, next);
  }
  for (const head of table.tHead.rows[0].cells) {
    head.ariaSort = head.cellIndex !== column ? null : isRising ? "ascending" : "descending";
  }
}

document.getElementById("filter")?.addEventListener("input", arrange);
table?.tHead.addEventListener("click", ({ target }) => {
  if (!target.matches("button")) return;
  const chosen = target.parentElement.cellIndex;
  isRising = column === chosen ? !isRising : true;
  column = chosen;
  arrange();
});
arrange();

// --- the changes ---

const source = new EventSource(`events?since=${document.body.dataset.version}`);
source.onopen = () => { pulse.textContent = "live"; };
source.onerror = () => { pulse.textContent = "not connected"; };
source.addEventListener("gone", () => {
  source.close();
  pulse.textContent = "this run's folder is gone";
});
source.onmessage = (event) => {
  for (const [id, html] of Object.entries(JSON.parse(event.data))) put(id, html);
  arrange();
};
