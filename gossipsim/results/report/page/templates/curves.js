// The explorer of a task and model: which curves, of what, against what. Numbers come by position, names from the HTML.

function explorer(element) {
  const find = (selector) => element.querySelector(selector);
  const all = (selector) => [...element.querySelectorAll(selector)];
  const { arrays, metrics, curves, looks, graphFilter } = JSON.parse(find(".numbers").textContent);
  const [metric, axis, band, logX, chart] = [".metric", ".axis", ".band", ".log-x", ".chart"].map(find);
  const section = element.closest("section");
  const tagsOf = (node) => (node.dataset.tags === "" ? [] : node.dataset.tags.split(",").map(Number));
  const items = all(".item").map((button) => ({
    button, curve: Number(button.dataset.curve), title: button.title, tags: tagsOf(button), on: button.dataset.first === "1",
  }));
  const lost = all(".lost span").map((span) => ({ text: span.textContent.replace(/\s+/g, " "), tags: tagsOf(span) }));
  const scales = all(".scale");
  const dimensions = all(".filters fieldset").map((fieldset) => ({
    title: fieldset.querySelector("legend").textContent, values: [...fieldset.querySelectorAll(".pill span")].map((span) => span.textContent),
    isSelectable: fieldset.dataset.selectable === "true",
  }));
  let titles, preferredColumns; // of the panels
  let scale = null; // null: that of the metric
  let drawn = false;

  const chosen = () => metrics[metric.value];
  const passes = (item) => all(".filter:not(:checked)").every((box) => item.tags[box.dataset.dimension] !== Number(box.value));
  const lineOf = (item) => chosen().lines[axis.value]?.[item.curve];
  const visible = () => items.filter((item) => item.on && passes(item) && lineOf(item));

  const nameValue = (k, value) => (/^\p{L}/u.test(value) ? value : `${dimensions[k].title}=${value}`);

  // The view: the controls by position, without those that are as at first.
  const controls = all("select, input");
  const property = (control) => (control.type === "checkbox" ? "checked" : "selectedIndex");
  const readState = () => [...controls.map((control) => control[property(control)]), ...items.map((item) => item.on), scale];
  const initial = readState();
  const readView = () => Object.fromEntries([...readState().entries()].filter(([k, value]) => value !== initial[k]));
  const restoreView = (view) => {
    const state = initial.map((value, k) => view[k] ?? value);
    for (const control of controls) {
      control[property(control)] = state.shift();
      if (control.selectedIndex < 0) control.selectedIndex = 0; // the address is that of an earlier report
    }
    for (const item of items) item.on = Boolean(state.shift());
    scale = ["linear", "log"].find((name) => name === state[0]) ?? null;
  };

  // The cells that pass the filters, but have no curve.
  const MAX_LOST = 4;
  const describeLost = () => {
    const texts = lost.filter(passes).map((cell) => cell.text);
    if (texts.length > MAX_LOST) texts.splice(MAX_LOST, Infinity, `${texts.length - MAX_LOST} more`);
    return texts.length ? `Without a curve: ${texts.join("; ")}.` : "";
  };

  const describeCall = () => {
    const kept = items.filter((item) => item.on && passes(item));
    const { name, perStep } = metric.selectedOptions[0].dataset;
    if (!items.some(passes) && describeLost()) return `# ${describeLost()}`;
    if (!kept.length) return "# No curve is selected.";
    if (perStep !== undefined) return '# Records per step are in results.long("steps"), and their figures in plots/.';
    const distinct = (read) => [...new Set(kept.map(read))];
    const values = dimensions.map((dimension, k) => distinct((item) => dimension.values[item.tags[k]]));
    const where = { task: element.dataset.task, model: element.dataset.model };
    dimensions.forEach((dimension, k) => {
      if (dimension.isSelectable && values[k].length < dimension.values.length) where[dimension.title] = values[k];
    });
    const isSelected = (item) => dimensions.every((dimension, k) => where[dimension.title]?.includes(dimension.values[item.tags[k]]) ?? true);
    if (items.filter(isSelected).length > kept.length) where.cell = distinct((item) => item.button.dataset.cell);
    const [split, paint] = [".split", ".paint"].map((selector) => find(selector)?.value);
    const title = (k) => values[k]?.length > 1 && dimensions[k].title;
    const automatic = JSON.parse(find(".panels").dataset.settings);
    const panels = split === "auto" ? automatic.length > 0 && automatic : title(split);
    return formatCall(name, where, { x: axis.value, panels, colors: title(paint) }, { xscale: logX.checked && "log", yscale: scale });
  };

  // Gives each curve its panel and its look: those of the figures, unless the reader has chosen a setting for either.
  const assign = () => {
    const [split, paint] = [".split", ".paint"].map((selector) => find(selector)?.value ?? "auto");
    const chosenPanels = dimensions[split]?.values.map((value) => nameValue(split, value));
    titles = split === "auto" ? all(".panels span").map((span) => span.textContent) : chosenPanels ?? [""];
    preferredColumns = split === "auto" ? Number(find(".panels").dataset.columns) : Math.ceil(titles.length / Math.ceil(titles.length / 4));
    for (const item of items) item.panel = split === "auto" ? curves[item.curve].panel : item.tags[split] ?? 0;

    // Colors and patterns show the settings that vary within a panel.
    const varies = (k) => new Set(items.map((item) => [item.panel, item.tags[k]].join())).size > new Set(items.map((item) => item.panel)).size;
    const free = dimensions.map((_, k) => k).filter(varies);
    const number = (settings) => {
      const keys = items.map((item) => settings.map((k) => item.tags[k]).join());
      const distinct = [...new Set(keys)];
      return keys.map((key) => looks[distinct.indexOf(key) % looks.length]);
    };
    const painted = paint === "auto" ? free : [Number(paint)];
    const byGraph = painted.length === 1 && painted[0] === graphFilter;
    const colours = byGraph ? items.map((item) => ({ colour: curves[item.curve].graphColour })) : number(painted);
    const patterns = number(paint === "auto" ? [] : free.filter((k) => k !== Number(paint)));
    items.forEach((item, index) => {
      item.look = split === "auto" && paint === "auto" ? curves[item.curve] : { ...patterns[index], colour: colours[index].colour };
      const named = dimensions.map((_, k) => k).filter((k) => free.includes(k) || k === Number(paint));
      item.name = named.map((k) => nameValue(k, dimensions[k].values[item.tags[k]])).join(", ") || item.title;
      const sample = item.button.querySelector(".sample");
      sample.style.setProperty("--curve", item.look.colour);
      sample.innerHTML = item.look.sample;
    });
  };

  // Limits of each curve are computed by scales.py: linear, linear with band, log, log with band.
  const range = (lines, log, bands) => {
    const at = 4 * log + 2 * bands;
    const known = lines.map((line) => arrays[line[3]].slice(at, at + 2)).filter(([low]) => low !== null);
    if (!known.length) return undefined;
    const ends = [Math.min(...known.map(([low]) => low)), Math.max(...known.map(([, high]) => high))];
    if (chosen().isBounded && !log) ends.splice(0, 2, Math.max(ends[0], 0), Math.min(ends[1], 1)); // a band can exceed what is possible
    const margin = 0.02 * (ends[1] - ends[0]); // the margin of a flat curve has no room for its markers
    return log ? ends.map(Math.log10) : [ends[0] - margin, ends[1] + margin];
  };

  // The panels that have a curve, in as many columns as fit. All of them follow the axes of the first.
  const PANEL_WIDTH = 230, PANEL_HEIGHT = 250, GAP = 22, TITLE = 34; // pixels
  const width = () => (printing ? PAPER : chart.clientWidth);
  const fitting = () => Math.max(1, Math.min(preferredColumns, Math.floor(width() / (printing ? 150 : PANEL_WIDTH))));
  const wrap = (text, letters) => text.match(new RegExp(`.{1,${letters}}(?:$|(?<=[ _(,]))|.{1,${letters}}`, "gsu")) ?? [];
  const suffix = (place) => (place ? String(place + 1) : "");
  const arrange = (panels, xaxis, yaxis) => {
    const columns = Math.min(panels.length, fitting()), rows = Math.ceil(panels.length / columns);
    const height = rows * (columns > 1 && rows === 1 ? 1.3 : 0.8) * PANEL_HEIGHT + 74;
    chart.style.height = titles.length > 1 ? `${height}px` : "";
    if (titles.length === 1) return { xaxis, yaxis, ...(printing ? {} : { height: chart.clientHeight }) };
    const letters = Math.floor(width() / columns / 8.5);
    const wrapped = titles.map((title) => wrap(title, letters));
    const extra = 17 * (Math.max(...wrapped.map((lines) => lines.length)) - 1);
    const across = GAP / width(), down = (TITLE + extra) / height;
    const layout = { height, annotations: [], margin: { ...chartStyle().margin, t: chartStyle().margin.t + 14 + extra } };
    panels.forEach((panel, place) => {
      const column = place % columns, row = Math.floor(place / columns), id = suffix(place);
      const x = [(column * (1 + across)) / columns, Math.min(1, ((column + 1) * (1 + across)) / columns - across)];
      const y = [Math.max(0, 1 - ((row + 1) * (1 + down)) / rows + down), 1 - (row * (1 + down)) / rows];
      const inner = { showticklabels: false, title: { text: "" } };
      layout[`xaxis${id}`] = { ...xaxis, domain: x, anchor: `y${id}`, ...(place ? { matches: "x" } : {}), ...(place + columns < panels.length ? inner : {}) };
      layout[`yaxis${id}`] = { ...yaxis, domain: y, anchor: `x${id}`, ...(place ? { matches: "y" } : {}), ...(column ? inner : {}) };
      if (row !== Math.floor((rows - 1) / 2)) layout[`yaxis${id}`].title = inner.title; // a long title would run into the next row
      layout.annotations.push({
        text: wrapped[panel].map(safe).join("<br>"), x: (x[0] + x[1]) / 2, y: y[1], xref: "paper", yref: "paper", xanchor: "center", yanchor: "bottom",
        showarrow: false, font: { size: 13.5, color: variable("--text") },
      });
    });
    return layout;
  };

  const traces = (shown, panels, log, bands, limits) => {
    const lines = [], areas = [];
    const names = { x: axis.selectedOptions[0].text, y: metric.selectedOptions[0].text };
    const letters = Math.floor(width() / 17); // the box of a point must fit beside it, in half of the chart
    const formatX = (value) => (axis.value === "bytes_sent" ? withPrefix(value, "B") : short(value));
    for (const item of shown) {
      const [xs, means, stds, own] = lineOf(item).map((at) => (at === null ? null : arrays[at]));
      const { look } = item, colour = ink(look.colour);
      const id = suffix(panels.indexOf(item.panel)), axes = { xaxis: `x${id}`, yaxis: `y${id}` };
      // Nodes begin equal, up to rounding. An untrained model beyond a linear axis would give a vertical line.
      const start = log ? means.findIndex((value) => value >= own[4]) : Number(xs[0] === 0 && (means[0] < limits[0] || means[0] > limits[1]));
      if (bands && stds) {
        // On a log axis, a band reaches down by the same factor as up.
        const lower = (mean, std) => (log ? mean / (1 + std / mean) : mean - std);
        const known = means.map((_, k) => k).filter((k) => means[k] !== null && k >= start && !(log && means[k] <= 0) && !(logX.checked && xs[k] <= 0));
        areas.push({
          x: [...known.map((k) => xs[k]), ...known.toReversed().map((k) => xs[k])],
          y: [...known.map((k) => means[k] + (stds[k] ?? 0)), ...known.toReversed().map((k) => lower(means[k], stds[k] ?? 0))],
          type: "scatter", mode: "lines", line: { width: 0 }, fill: "toself", fillcolor: faded(colour, 0.14), hoverinfo: "skip", ...axes,
        });
      }
      const seeds = curves[item.curve].seeds === 1 ? "one seed" : `${curves[item.curve].seeds} seeds`;
      lines.push({
        x: xs, y: means.map((value, k) => (k >= start && !(log && value <= 0) && !(logX.checked && xs[k] <= 0) ? value : null)), name: item.title, legendgroup: safe(item.name),
        type: "scatter", mode: "lines+markers", connectgaps: true,
        line: { color: colour, width: 2, dash: look.dash }, opacity: 0.95,
        marker: { symbol: look.symbol, size: 6.5, color: colour, maxdisplayed: 7 },
        hoverinfo: "text", ...axes,
        hovertext: means.map((value, k) => value === null ? "" : [
          ...wrap(item.title, letters).map((line) => `<b>${safe(line)}</b>`),
          ...[`${names.y} ${stds ? withSpread(value, stds[k] ?? 0) : short(value)}`, `${names.x} ${formatX(xs[k])} · ${seeds}`].flatMap((text) => wrap(text, letters).map(safe)),
        ].join("<br>")),
      });
    }
    return [...areas, ...lines];
  };

  // Labels at 1, 2 and 5 within a narrow range, and otherwise at powers of ten. Plotly's own choice overprints.
  const sparseLogTicks = (values) => {
    const positive = values.filter((value) => value > 0);
    const [low, high] = [Math.min, Math.max].map((extreme) => Math.log10(positive.reduce((a, b) => extreme(a, b), positive[0])));
    const room = width() / Math.min(titles.length, fitting()) / 90; // labels per panel
    if (!(high - low >= 0.7)) return { nticks: Math.max(2, Math.floor(room)) };
    const stride = Math.ceil((high - low) / room), factors = 3 * (high - low) <= room || high - low < 1.3 ? [1, 2, 5] : [1];
    const powers = Array.from({ length: Math.ceil(high - low) + 2 }, (_, k) => Math.floor(low) + k).filter((power) => power % stride === 0);
    return { tickvals: powers.flatMap((power) => factors.map((factor) => factor * 10 ** power)) };
  };

  async function draw() {
    drawn = true;
    const shown = visible(), type = scale ?? chosen().scale;
    scales.forEach((button) => button.setAttribute("aria-pressed", String(button.value === type)));
    items.forEach((item) => {
      item.button.hidden = !passes(item);
      item.button.setAttribute("aria-pressed", String(item.on));
      item.button.disabled = !lineOf(item);
    });
    all(".group").forEach((group) => { group.hidden = !group.querySelector(".item:not([hidden])"); });
    const absent = items.filter((item) => passes(item) && !lineOf(item) && chosen().lines.step?.[item.curve]).length;
    const remark = absent ? `; ${absent} without ${axis.selectedOptions[0].text} (zero or not recorded)` : "";
    find(".shown").textContent = `${shown.length} of ${items.length} curves${remark}`;
    saveView(section.id, readView());
    find(".call").textContent = describeCall();
    Object.assign(find(".without-curve"), { textContent: describeLost(), hidden: !describeLost() });
    const { data, layout } = compose();
    await (await plotly()).react(chart, data, layout, chartOptions);
  }

  // The chart in the present colors.
  function compose() {
    const shown = visible(), lines = shown.map(lineOf);
    const type = scale ?? chosen().scale, log = type === "log";
    const bands = band.checked && shown.length <= 16;
    const limits = range(lines, log, bands);
    const decades = log && limits ? limits[1] - limits[0] : 0;
    const xaxis = {
      ...axisStyle(), title: { text: safe(axis.selectedOptions[0].text), standoff: 8 }, type: logX.checked ? "log" : "linear",
      ...(axis.value === "bytes_sent" ? { ticksuffix: "B" } : {}),
      ...(logX.checked ? sparseLogTicks(lines.flatMap((line) => arrays[line[0]])) : {}),
      ...(["epoch", "sim_time", "train_seconds"].includes(axis.value) ? { exponentformat: "e" } : { tickformat: "~s" }),
    };
    const yaxis = {
      ...axisStyle(), title: { text: safe(metric.selectedOptions[0].text).replace(", ", ",<br>"), standoff: 10 }, type, range: limits,
      ...(log ? logTicks(decades) : { exponentformat: "e" }),
    };
    const used = titles.map((_, panel) => panel).filter((panel) => shown.some((item) => item.panel === panel));
    const panels = used.length ? used : [0];
    const layout = {
      ...chartStyle(), hovermode: "closest", dragmode: touch ? false : "zoom",
      uirevision: [metric.value, axis.value, type, logX.checked, titles].join(), ...arrange(panels, xaxis, yaxis),
    };
    if (!shown.length) Object.assign(layout, { annotations: [], xaxis: { visible: false }, yaxis: { visible: false } });
    return { data: traces(shown, panels, log, bands, limits), layout };
  }

  // Metrics per step know steps only; an axis that the metric does not have is not offered.
  const offer = () => {
    for (const option of axis.options) option.disabled = !(option.value in chosen().lines);
    if (axis.selectedOptions[0].disabled) axis.value = [...axis.options].find((option) => !option.disabled).value;
  };
  metric.addEventListener("change", () => { offer(); draw(); });
  axis.addEventListener("change", draw);
  band.addEventListener("change", draw);
  logX.addEventListener("change", draw);
  all(".download").forEach((button) => onExport(button, () => saveChart(chart, compose, button.value)));
  all(".split, .paint").forEach((select) => select.addEventListener("change", () => { assign(); draw(); }));
  scales.forEach((button) => button.addEventListener("click", () => { scale = button.value; draw(); }));
  all(".filter").forEach((box) => {
    box.addEventListener("change", draw);
    box.parentElement.addEventListener("dblclick", (event) => {
      event.preventDefault();
      for (const other of box.closest("fieldset").querySelectorAll(".filter")) other.checked = other === box;
      draw();
    });
  });
  items.forEach((item) => {
    item.button.addEventListener("click", () => { item.on = !item.on; draw(); });
    item.button.addEventListener("dblclick", () => { items.forEach((other) => { other.on = other === item; }); draw(); });
  });
  all(".whole").forEach((button) => button.addEventListener("click", () => {
    const members = items.filter((item) => button.parentElement.contains(item.button) && passes(item));
    const on = !members.some((item) => item.on);
    members.forEach((item) => { item.on = on; });
    draw();
  }));
  const bulk = { all: () => true, none: () => false, first: (item) => item.button.dataset.first === "1" };
  all(".bulk button").forEach((button) => button.addEventListener("click", () => {
    items.forEach((item) => { item.on = bulk[button.value](item); });
    draw();
  }));
  restoreView(loadView(section.id));
  offer();
  assign();
  inView(chart, draw);
  let columns = fitting();
  addEventListener("resize", () => { if (columns !== fitting()) { columns = fitting(); if (drawn) draw(); } });
  redraws.push(() => { if (drawn) draw(); });
}
document.querySelectorAll(".explorer").forEach(explorer);
