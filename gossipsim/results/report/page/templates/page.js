"use strict";
// What all parts of the page share: plotly, colours, the tip, tables that sort, and paper.

const root = document.documentElement;
const darkness = matchMedia("(prefers-color-scheme: dark)");
const redraws = []; // of all charts, for other colours or another width
const isDark = () => (root.dataset.theme ?? (darkness.matches ? "dark" : "light")) === "dark";
const variable = (name) => getComputedStyle(root).getPropertyValue(name).trim();

// plotly.js lies compressed in the page and is unpacked once, when the first chart comes into view.
let library;
const plotly = () => (library ??= unpack());
function decode(base64) {
  const text = atob(base64), bytes = new Uint8Array(text.length);
  for (let k = 0; k < text.length; k++) bytes[k] = text.charCodeAt(k); // far faster than Uint8Array.from
  return bytes;
}
function unzip(base64) {
  return new Response(new Blob([decode(base64)]).stream().pipeThrough(new DecompressionStream("gzip"))).text();
}
async function unpack() {
  const script = document.createElement("script");
  script.textContent = await unzip(document.getElementById("plotly").textContent);
  document.head.append(script);
  return globalThis.Plotly;
}
// What is in view is drawn first, the rest one after another when the page has nothing else to do.
const waiting = [];
const idle = globalThis.requestIdleCallback ?? ((work) => setTimeout(work, 50));
const drawNext = () => { const next = waiting.shift(); if (next) { next(); idle(drawNext); } };
addEventListener("load", () => idle(drawNext));
const inView = (element, draw) => {
  let done = false;
  const once = () => (done ? undefined : ((done = true), watcher.disconnect(), draw()));
  const watcher = new IntersectionObserver((seen) => { if (seen.some((one) => one.isIntersecting)) once(); }, { rootMargin: "400px" });
  watcher.observe(element);
  addEventListener("beforeprint", once);
  waiting.push(once);
};

// Curves keep their colors, but are lighter on a dark page. Black is replaced by var(--text) in svg.py.
const ink = (colour) => {
  if (colour.startsWith("var(")) return variable(colour.slice(4, -1));
  if (!isDark()) return colour;
  const parts = [1, 3, 5].map((at) => parseInt(colour.slice(at, at + 2), 16));
  return `#${parts.map((part) => Math.round(part + (255 - part) * 0.28).toString(16).padStart(2, "0")).join("")}`;
};
const faded = (colour, alpha) => `${colour}${Math.round(255 * alpha).toString(16).padStart(2, "0")}`;
const safe = (text) => text.replace(/&/g, "&amp;").replace(/</g, "&lt;").replace(/>/g, "&gt;");
const withPrefix = (value, unit = "") => {
  const power = Math.max(0, Math.min(4, Math.floor(Math.log10(Math.abs(value)) / 3)));
  return `${Number((value / 10 ** (3 * power)).toPrecision(4))} ${["", "k", "M", "G", "T"][power]}${unit}`;
};
const short = (value) => {
  const size = Math.abs(value);
  if (Number.isInteger(value) && size < 1e6) return String(value);
  if (size >= 1e6 && size < 1e15) return withPrefix(value);
  return size >= 1e-3 && size < 1e6 ? String(Number(value.toPrecision(4))) : value.toExponential(2);
};
const withSpread = (mean, spread) => {
  const texts = [short(mean), short(spread)];
  const isPlain = !spread || texts.every((text) => /^[-\d.]+$/.test(text));
  return (isPlain ? texts : [mean.toExponential(3), spread.toExponential(1)]).join(" ± ");
};
const axisStyle = () => ({
  gridcolor: variable("--grid"), linecolor: variable("--line"), tickcolor: variable("--line"), ticks: "outside",
  ticklen: 4, zeroline: false, showline: true, automargin: true, title: { standoff: 10 },
});
const PAPER = 680; // pixels across a page
let printing = false;
const logTicks = (decades) => (decades < 1.6 ? { dtick: "D2", tickformat: "~g" } : { nticks: 9, exponentformat: "power", minorloglabels: "none" });
const chartStyle = (part = 1) => ({
  ...(printing ? { width: part * PAPER, height: 320 } : {}),
  paper_bgcolor: "rgba(0,0,0,0)", plot_bgcolor: "rgba(0,0,0,0)", showlegend: false,
  font: { family: getComputedStyle(document.body).fontFamily, size: 12.5, color: variable("--soft") },
  margin: { l: 62, r: 14, t: 34, b: 46 },
  hoverlabel: { bgcolor: variable("--card"), bordercolor: variable("--line"), font: { family: getComputedStyle(document.body).fontFamily, color: variable("--text"), size: 12.5 }, align: "left" },
});
// A finger on a chart scrolls the page; the buttons above the chart zoom.
const touch = matchMedia("(pointer: coarse)").matches;
const chartOptions = {
  responsive: true, displaylogo: false, scrollZoom: false,
  // all there are: plotly's own choice has one that sends the chart to its makers
  modeBarButtons: [["zoom2d", "pan2d"], ["zoomIn2d", "zoomOut2d", "resetScale2d"]], plotlyServerURL: "",
};

// Light or dark: the reader's system decides until the button does.
const themeButton = document.getElementById("theme");
const applyTheme = () => {
  themeButton.setAttribute("aria-pressed", String(isDark()));
  redraws.forEach((redraw) => redraw());
};
try { root.dataset.theme = localStorage.getItem("gossipsim-theme") || ""; } catch { /* storage is off */ }
if (!root.dataset.theme) delete root.dataset.theme;
themeButton.addEventListener("click", () => {
  root.dataset.theme = isDark() ? "light" : "dark";
  try { localStorage.setItem("gossipsim-theme", root.dataset.theme); } catch { /* storage is off */ }
  applyTheme();
});
darkness.addEventListener("change", applyTheme);
applyTheme();

// Labels sort by their words, and by the values of their numbers: lr=0.05 before lr=0.3, and 300 kB before 3 MB.
const NUMBER = /((?:(?<![\w.])-)?\d+(?:,\d{3}(?!\d))*(?:\.\d+)?(?:e[+-]?\d+)?(?: [kMGT]?B\b)?)/;
const readNumber = (text) => parseFloat(text.replaceAll(",", "")) * 1000 ** ("kMGT".indexOf(text.at(-2)) + 1);
function compareLabels(first, second) {
  const [a, b] = [first.split(NUMBER), second.split(NUMBER)]; // words at even places, numbers at odd ones
  for (let k = 0; k < Math.min(a.length, b.length); k++) {
    const order = k % 2 ? readNumber(a[k]) - readNumber(b[k]) : a[k].localeCompare(b[k]);
    if (order) return order;
  }
  return a.length - b.length;
}

// A click on a column's head sorts by it; numbers by value, what has none last.
for (const table of document.querySelectorAll("table.sortable")) {
  const heads = [...table.tHead.rows[0].cells];
  heads.forEach((head, column) => {
    if (table.closest(".comparison")) for (const row of table.tBodies[0].rows) row.cells[column].dataset.title = head.textContent;
    head.tabIndex = 0;
    const sort = () => {
      const down = head.getAttribute("aria-sort") === "ascending";
      heads.forEach((other) => other.removeAttribute("aria-sort"));
      head.setAttribute("aria-sort", down ? "descending" : "ascending");
      const value = (row) => {
        const cell = row.cells[column];
        if (!head.classList.contains("number")) return cell.textContent;
        return parseFloat(cell.dataset.value ?? cell.textContent);
      };
      const compare = (a, b) => {
        const [x, y] = [value(a), value(b)];
        if (typeof x === "string") return (down ? -1 : 1) * compareLabels(x, y);
        if (isNaN(x) || isNaN(y)) return isNaN(x) - isNaN(y);
        return (down ? -1 : 1) * (x - y);
      };
      table.tBodies[0].append(...[...table.tBodies[0].rows].sort(compare));
    };
    head.addEventListener("click", sort);
    head.addEventListener("keydown", (event) => {
      if (event.key !== "Enter" && event.key !== " ") return;
      event.preventDefault();
      sort();
    });
  });
}

// A table that scrolls keeps the names of its rows in view. If they would take half of it, they share the first column.
function pinNames(frame) {
  const table = frame.querySelector("table"), heads = [...table.querySelectorAll("th.name")];
  const nameOf = (row, column) => {
    const text = row.cells[column].textContent;
    return /^\d/.test(text) ? `${heads[column].textContent} ${text}` : text;
  };
  for (const row of table.rows) {
    heads.forEach((_, column) => row.cells[column].classList.add("name"));
    row.cells[0].dataset.others = heads.map((_, column) => nameOf(row, column)).slice(1).join("\n");
  }
  const arrange = () => {
    frame.classList.remove("stacked");
    let left = 0;
    for (const [column, width] of heads.map((head) => head.getBoundingClientRect().width).entries()) {
      for (const row of table.rows) row.cells[column].style.left = `${left}px`;
      left += width;
    }
    frame.classList.toggle("stacked", frame.scrollWidth > frame.clientWidth && left > frame.clientWidth / 2);
  };
  new ResizeObserver(() => requestAnimationFrame(arrange)).observe(frame);
}
document.querySelectorAll(".sheet .scroll").forEach(pinNames);

// An arrow shows that the navigation continues to the right.
const navigation = document.querySelector("nav");
const markNavigation = () => {
  navigation.classList.toggle("continues", navigation.lastElementChild.getBoundingClientRect().right > navigation.getBoundingClientRect().right + 1);
};
navigation.addEventListener("scroll", markNavigation);
new ResizeObserver(markNavigation).observe(navigation);

// Paper cannot scroll. A wide table is printed in parts, each with the labels and as many further columns as fit.
function splitForPaper(table) {
  const parts = Object.assign(document.createElement("div"), { className: "paper" });
  table.closest(".scroll").after(parts);
  const copy = (isKept) => {
    const part = parts.appendChild(table.cloneNode(true));
    for (const row of part.rows) [...row.cells].filter((_, column) => !isKept(column)).forEach((cell) => cell.remove());
    return part;
  };
  const whole = copy(() => true);
  whole.classList.add("narrowest");
  const heads = [...whole.tHead.rows[0].cells];
  const widths = heads.map((head) => head.getBoundingClientRect().width);
  whole.remove();
  const firstNumber = heads.findIndex((head) => head.classList.contains("number"));
  const labels = firstNumber < 0 ? heads.length : firstNumber;
  const wordsWidth = widths.slice(0, labels).reduce((sum, width) => sum + width, 0);
  const labelWidth = Math.min(PAPER / 2, wordsWidth);
  parts.classList.toggle("breaks-words", wordsWidth > labelWidth);
  let start = labels;
  do {
    let end = start + 1, used = labelWidth + widths[start];
    while (end < heads.length && used + widths[end] <= PAPER) used += widths[end++];
    copy((column) => column < labels || (start <= column && column < end));
    start = end;
  } while (start < heads.length);
}

// Paper is white, and has nothing that unfolds.
let onScreen;
const unfold = () => {
  onScreen = { theme: root.dataset.theme, folded: [...document.querySelectorAll("details:not([open])")] };
  root.dataset.theme = "light";
  printing = true;
  redraws.forEach((redraw) => redraw());
  onScreen.folded.forEach((details) => { details.open = true; });
  document.querySelectorAll(".sheet table").forEach(splitForPaper);
};
const foldAgain = () => {
  printing = false;
  document.querySelectorAll(".paper").forEach((parts) => parts.remove());
  if (onScreen.theme) root.dataset.theme = onScreen.theme;
  else delete root.dataset.theme;
  onScreen.folded.forEach((details) => { details.open = false; });
  applyTheme();
};
addEventListener("beforeprint", unfold);
addEventListener("afterprint", foldAgain);
