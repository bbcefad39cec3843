// The player: the distance of each node to the mean during training, next to the consensus error.

const MEAN = 65535; // the level of a node at the mean
const FRAMES_PER_SECOND = 14;

// The color between light (0) and dark (1), from equidistant `shades`.
function shade(shades, part) {
  const place = Math.min(1, Math.max(0, part)) * (shades.length - 1);
  const low = Math.min(Math.floor(place), shades.length - 2);
  const channel = (colour, at) => parseInt(colour.slice(at, at + 2), 16);
  const mixed = [1, 3, 5].map((at) => {
    const start = channel(shades[low], at);
    return Math.round(start + (channel(shades[low + 1], at) - start) * (place - low));
  });
  return `rgb(${mixed.join()})`;
}

function player(element) {
  const find = (selector) => element.querySelector(selector);
  const { graphs, films, shades } = JSON.parse(find(".numbers").textContent);
  const [select, colour, slider, when, play, graph, chart] =
    [".film", ".shade", ".frame", ".when", ".play", ".graph", ".chart"].map(find);
  const tip = document.getElementById("tip");
  let film, levels, circles = [], drawn = false, playing = 0, looked = -1;

  const number = () => Number(slider.value);
  const count = () => circles.length;
  const distance = (frame, node) => {
    const level = levels[frame * count() + node];
    return level === MEAN ? 0 : film.low * (film.high / film.low) ** (level / (MEAN - 1));
  };
  // Nodes are evaluated less often than their distance is recorded: show the last evaluation.
  const evaluation = (frame) => {
    const known = Object.keys(film.local[colour.value] ?? {}).map(Number).filter((at) => at <= frame);
    return known.length ? Math.max(...known) : null;
  };
  const limits = () => {
    const values = Object.values(film.local[colour.value] ?? {}).flat().filter((value) => value !== null);
    return [Math.min(...values), Math.max(...values)];
  };
  const describe = (node) => {
    const parts = [`node ${node}`];
    if (film.sizes.length) parts.push(`${film.sizes[node]} samples`);
    parts.push(`distance ${short(distance(number(), node))}`);
    for (const option of colour.options) {
      const known = option.value === "" ? undefined : film.local[option.value];
      const at = Math.max(...Object.keys(known ?? {}).map(Number).filter((place) => place <= number()));
      const value = known?.[at]?.[node];
      if (value !== undefined && value !== null) parts.push(`${option.text.replace(" of each node", "")} ${short(value)}`);
    }
    return parts.join(" · ");
  };

  function show() {
    const frame = number();
    const local = colour.value !== "";
    const at = local ? evaluation(frame) : frame;
    const [low, high] = local ? limits() : [];
    circles.forEach((circle, node) => {
      const level = levels[frame * count() + node];
      const value = local ? film.local[colour.value]?.[at]?.[node] : level;
      let part = local ? (value - low) / (high - low || 1) : level === MEAN ? 0 : level / (MEAN - 1);
      if (value === undefined || value === null) part = null;
      circle.style.fill = part === null ? "var(--line)" : shade(shades, part);
    });
    find(".low").textContent = short(local ? low : film.low);
    find(".high").textContent = short(local ? high : film.high);
    const evaluated = local && at !== null && at !== frame ? `, nodes as evaluated at step ${film.steps[at]}` : "";
    when.textContent = `step ${film.steps[frame]} · round ${film.rounds[frame]}${evaluated}`;
    const [run] = select.selectedOptions;
    find(".printed").textContent = `${run.parentElement.label}: ${run.text} · ${when.textContent}`; // paper has no controls
    slider.setAttribute("aria-valuetext", when.textContent);
    if (drawn) globalThis.Plotly.relayout(chart, { shapes: cursor(frame) });
    if (!tip.hidden && looked >= 0) tip.textContent = describe(looked);
  }

  const cursor = (frame) => [{
    type: "line", yref: "paper", x0: film.steps[frame], x1: film.steps[frame], y0: 0, y1: 1,
    line: { color: variable("--accent"), width: 2 },
  }];

  async function draw() {
    const values = film.consensus.map((value) => (value > 0 ? value : null));
    const range = film.limits[0] === null ? undefined : film.limits.map(Math.log10);
    const layout = {
      ...chartStyle(0.53), hovermode: "x", dragmode: false, shapes: cursor(number()),
      xaxis: { ...axisStyle(), title: { text: "step", standoff: 8 }, tickformat: "~g" },
      yaxis: {
        ...axisStyle(), type: "log", title: { text: "consensus error", standoff: 10 },
        ...(range ? { range, ...logTicks(range[1] - range[0]) } : {}),
      },
    };
    const line = {
      x: film.steps, y: values, type: "scatter", mode: "lines", line: { color: variable("--accent"), width: 2 }, hoverinfo: "text",
      hovertext: values.map((value, k) => `step ${film.steps[k]}: ${value === null ? 0 : short(value)}`),
    };
    const P = await plotly();
    await P.react(chart, [line], layout, { ...chartOptions, displayModeBar: false });
    drawn = true;
  }

  function load() {
    film = films[select.value];
    const bytes = decode(film.levels);
    const view = new DataView(bytes.buffer);
    levels = Uint16Array.from({ length: bytes.length / 2 }, (_, k) => view.getUint16(2 * k, true));
    for (const option of colour.options) option.disabled = option.value !== "" && !(option.value in film.local);
    if (colour.selectedOptions[0].disabled) colour.value = "";
    graph.innerHTML = graphs[film.graph];
    circles = [...graph.querySelectorAll("circle")];
    const path = graph.querySelector(".edges").getAttribute("d");
    const largest = Math.max(...film.sizes);
    const varies = film.sizes.length > 0 && largest > 1.2 * Math.min(...film.sizes);
    circles.forEach((circle, node) => {
      circle.dataset.node = node;
      if (varies) circle.r.baseVal.value *= Math.sqrt(Math.max(0.2, film.sizes[node] / largest));
    });
    find(".means").textContent = [
      colour.value === "" ? "Distance of each node to the averaged model (log scale)." : "Metric of each node's own model.",
      varies ? "Area: number of samples." : "", path ? "" : "Too many edges to draw.",
    ].filter(Boolean).join(" ");
    slider.max = film.steps.length - 1;
    slider.value = Math.min(number(), film.steps.length - 1);
    show();
    if (drawn) draw();
  }

  const stop = () => {
    cancelAnimationFrame(playing);
    playing = 0;
    play.classList.remove("playing");
    play.setAttribute("aria-label", "play");
  };
  const start = () => {
    if (number() >= film.steps.length - 1) slider.value = 0;
    play.classList.add("playing");
    play.setAttribute("aria-label", "pause");
    let before = performance.now();
    const tick = (now) => {
      if (now - before >= 1000 / FRAMES_PER_SECOND) {
        before = now;
        slider.value = number() + 1;
        show();
        if (number() >= film.steps.length - 1) return stop();
      }
      playing = requestAnimationFrame(tick);
    };
    playing = requestAnimationFrame(tick);
  };
  play.addEventListener("click", () => (playing ? stop() : start()));
  slider.addEventListener("input", () => { stop(); show(); });
  select.addEventListener("change", () => { stop(); load(); });
  colour.addEventListener("change", load);

  // Details of the node under the pointer, or selected with the arrow keys.
  const look = (node) => {
    looked = node;
    circles.forEach((circle, other) => circle.classList.toggle("looked", other === node));
    tip.hidden = node < 0;
    if (node < 0) return;
    tip.textContent = describe(node);
    const box = circles[node].getBoundingClientRect();
    const left = Math.min(innerWidth - tip.offsetWidth - 8, Math.max(8, box.x + box.width / 2 - tip.offsetWidth / 2));
    tip.style.translate = `${left}px ${Math.max(8, box.y - tip.offsetHeight - 8)}px`;
  };
  graph.addEventListener("pointerover", (event) => look(Number(event.target.dataset.node ?? -1)));
  graph.addEventListener("pointerleave", () => look(-1));
  graph.addEventListener("blur", () => look(-1));
  graph.addEventListener("keydown", (event) => {
    const move = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
    if (!move && event.key !== "Escape") return;
    event.preventDefault();
    look(move ? (looked + move + count()) % count() : -1);
  });

  load();
  slider.value = Math.floor(film.steps.length / 5); // earlier, nodes that start from the same point look alike
  show();
  inView(chart, draw);
  redraws.push(() => { if (drawn) draw(); });
}
document.querySelectorAll("#player").forEach(player);
