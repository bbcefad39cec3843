// Keeps the view of an explorer: in the address, and as a call of Python.

// The address has the controls that the reader has changed, so a reload or a link shows the same view.
const loadView = (key) => {
  try { return JSON.parse(new URLSearchParams(location.search).get(key)) ?? {}; } catch { return {}; }
};
const saveView = (key, view) => {
  const address = new URL(location.href);
  if (Object.keys(view).length) address.searchParams.set(key, JSON.stringify(view));
  else address.searchParams.delete(key);
  try { history.replaceState(null, "", address); } catch { /* an embedded page has no address of its own */ }
};

const toPython = (value) => {
  if (value === true) return "True";
  if (!Array.isArray(value)) return JSON.stringify(value);
  return value.length === 1 ? toPython(value[0]) : `[${value.map(toPython).join(", ")}]`;
};
const toKeywords = (values) => Object.entries(values).filter(([, value]) => value).map(([name, value]) => `${name}=${toPython(value)}`);

// `where`, `options` and `scales` are the keywords of Results.where, Results.plot and Axes.set.
function formatCall(metric, where, options, scales) {
  const filter = toKeywords(where).length ? `.where(${toKeywords(where).join(", ")})` : "";
  const lines = ["import gossipsim as gs", `results = gs.load(".")${filter}  # in the experiment's folder`];
  lines.push(`ax = results.plot(${[toPython(metric), ...toKeywords(options)].join(", ")})`);
  if (toKeywords(scales).length) lines.push(`ax.set(${toKeywords(scales).join(", ")})`, "ax.autoscale()");
  return lines.join("\n");
}
