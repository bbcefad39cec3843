// Exports. Each is made from what the page shows, so it follows the reader's choices, and needs no other file.

// Runs an export on a click. If it fails, the reason appears beside the button.
function onExport(button, work) {
  button.addEventListener("click", async () => {
    const links = button.closest(".links");
    if (links.nextElementSibling?.matches(".export-error")) links.nextElementSibling.remove();
    try {
      await work();
    } catch (error) {
      const textContent = `The export failed: ${error?.message ?? error}`;
      links.after(Object.assign(document.createElement("span"), { className: "export-error", role: "alert", textContent }));
    }
  });
}

// The files of different tasks and models get different names.
const nameFile = (element, name) => [element.closest("section").dataset.name?.replace(/[^\p{L}\p{N}]+/gu, "_"), name].filter(Boolean).join("_");
const save = (name, address) => Object.assign(document.createElement("a"), { href: address, download: name }).click();
const saveText = (name, text) => save(name, URL.createObjectURL(new Blob([text], { type: "text/plain" })));
const copyText = async (button, text) => {
  if (!navigator.clipboard) throw new Error("this browser does not let the page use the clipboard");
  await navigator.clipboard.writeText(text);
  button.textContent = "Copied";
  setTimeout(() => { button.textContent = "Copy"; }, 1500);
};

// Python has escaped each character of the page once.
const escapes = JSON.parse(document.getElementById("escapes").textContent);
const escapeMarkdown = (text) => [...text].map((character) => escapes[character] ?? character).join("");
const isNumber = (cell) => cell.classList.contains("number");
const textOf = (cell) => cell.textContent.trim().replace(/\s+/g, " ");

// Each format gets the cells by row, and the lines of the caption. Python has typeset the lines of `latex`.
const tableFormats = {
  tex: (_, notes, latex) => [...notes.map((text) => `% ${text}`), ...latex],
  md: ([head, ...body], notes) => {
    const entry = (cell) => {
      const text = escapeMarkdown(textOf(cell));
      return text && cell.classList.contains("best") ? `**${text}**` : text;
    };
    const rows = [head.map(entry), head.map((cell) => (isNumber(cell) ? "--:" : "---")), ...body.map((row) => row.map(entry))];
    return [...rows.map((row) => `| ${row.join(" | ")} |`), ...notes.flatMap((text) => ["", escapeMarkdown(text)])];
  },
  // Means and standard deviations have all their digits, in columns of their own.
  csv: ([head, ...body]) => {
    const quote = (text) => `"${text.replace(/^[=+\-@]/, " $&").replaceAll('"', '""')}"`; // or a spreadsheet evaluates it
    const hasSpread = head.map((_, k) => body.some((row) => row[k].dataset.std));
    const titles = head.flatMap((cell, k) => (hasSpread[k] ? [textOf(cell), `${textOf(cell)} std`] : [textOf(cell)]));
    const fields = (cell, k) => {
      const { value = quote(textOf(cell)), std = "" } = cell.dataset;
      return hasSpread[k] ? [value, std] : [value];
    };
    return [titles.map(quote), ...body.map((row) => row.flatMap(fields))].map((row) => row.join(","));
  },
};

for (const button of document.querySelectorAll(".sheet .export")) {
  const sheet = button.closest(".sheet"), table = sheet.querySelector("table");
  const places = new Map([...table.tBodies[0].rows].map((row, place) => [row, place])); // before the reader sorts
  onExport(button, async () => {
    const rows = [...table.rows].map((row) => [...row.cells]);
    if (!button.value) return copyText(button, rows.map((row) => row.map(textOf).join("\t")).join("\n"));
    const notes = [sheet.dataset.title, sheet.dataset.note].filter(Boolean).map((text) => text.replace(/\s+/g, " "));
    const sort = (lines) => [...table.tBodies[0].rows].map((row) => lines[places.get(row)]);
    const latex = JSON.parse(await unzip(sheet.dataset.latex)).flatMap((line) => (Array.isArray(line) ? sort(line) : line));
    saveText(`${nameFile(sheet, sheet.dataset.name)}.${button.value}`, `${tableFormats[button.value](rows, notes, latex).join("\n")}\n`);
  });
}

for (const button of document.querySelectorAll(".snippet button")) {
  const text = () => button.closest(".snippet").querySelector("pre").textContent;
  onExport(button, () => (button.value ? saveText(button.value, text()) : copyText(button, text())));
}

// The page shows a small preview of each figure. Both exports come from its SVG file.
const PRINT_DPI = 600, CSS_DPI = 96;
async function rasterize(address) {
  const image = Object.assign(new Image(), { src: address });
  await image.decode();
  const [width, height] = [image.width, image.height].map((pixels) => Math.round((pixels * PRINT_DPI) / CSS_DPI));
  const canvas = Object.assign(document.createElement("canvas"), { width, height });
  const context = Object.assign(canvas.getContext("2d"), { fillStyle: "#fff" });
  context.fillRect(0, 0, width, height); // the drawing may not cover the last pixels
  context.drawImage(image, 0, 0, width, height);
  return URL.createObjectURL(await new Promise((resolve) => canvas.toBlob(resolve)));
}
for (const button of document.querySelectorAll("figure .export")) {
  onExport(button, async () => {
    const text = await unzip(button.closest("figure").querySelector("img").dataset.drawing);
    const drawing = URL.createObjectURL(new Blob([text], { type: "image/svg+xml" }));
    save(button.value, button.value.endsWith(".svg") ? drawing : await rasterize(drawing));
  });
}

// A chart is saved in light colors on white. The legend on the page is HTML, so the file gets one of plotly's.
const LEGEND_WIDTH = 260, LEGEND_ROW = 22; // pixels
async function saveChart(chart, compose, format) {
  const P = await plotly(), theme = root.dataset.theme;
  root.dataset.theme = "light";
  const figure = compose();
  if (theme) root.dataset.theme = theme;
  else delete root.dataset.theme;
  for (const [name, axis] of Object.entries(figure.layout)) {
    const range = /^[xy]axis/.test(name) && chart.layout?.[name]?.range; // the reader may have zoomed
    if (range) Object.assign(axis, { range: [...range], autorange: false });
  }
  const named = new Set();
  const data = figure.data.map((trace) => {
    const isNew = trace.legendgroup !== undefined && !named.has(trace.legendgroup);
    named.add(trace.legendgroup);
    return { ...trace, name: trace.legendgroup, showlegend: isNew };
  });
  const layout = { ...figure.layout, showlegend: true, legend: { tracegroupgap: 0 }, paper_bgcolor: "#fff" };
  const size = { width: chart.clientWidth + LEGEND_WIDTH, height: Math.max(chart.clientHeight, LEGEND_ROW * (named.size + 4)) };
  await P.downloadImage({ data, layout }, { format, filename: nameFile(chart, "curves"), scale: format === "png" ? 2 : 1, ...size });
}
