"use strict";

const COLORS = ["#1f77b4", "#e07b28", "#2f9e5b", "#c2413b", "#8a63b8", "#8c6a56", "#d162a4", "#7f8792", "#a8a52a", "#22a7b5"];
const DASHES = ["solid", "dash", "dot", "dashdot", "longdash", "longdashdot"];
const ACTIVITY_COLORS = {
  generation: "#1f77b4", training: "#2f9e5b", validation: "#e07b28", other: "#8f97a3", "waiting for other ranks": "#8a63b8",
};
const SCORE_COLORS = ["#c2413b", "#f0b27a", "#9cc9a8", "#2f9e5b"]; // from the lowest accuracy or reward
const TOKEN_USES = {
  credit: "trained with an advantage", no_credit: "trained with advantage 0", filtered: "not trained on",
  not_returned: "only read by extend_rollouts",
  unfinished: "in groups that had not ended", ahead: "for steps that had not trained", discarded: "discarded with unfinished groups",
  pilot: "pilots", val: "validation",
};
const LEVELS = ["bad", "watch", "good"]; // of findings
const BAND = "rgba(31, 119, 180, 0.18)";
const FROM_ZERO = { xaxis: { rangemode: "tozero" }, yaxis: { rangemode: "tozero" } };

const byId = (id) => document.getElementById(id);
const percent = (value) => `${(100 * value).toFixed(0)}%`;
const sum = (values) => values.reduce((a, b) => a + b, 0);
const mean = (values) => sum(values) / values.length;

let data;
const charts = []; // functions that plot a chart again when the x-axis or the theme changes

/** An element. Strings become text and never HTML, whatever a policy has written. */
function element(tag, attributes = {}, ...children) {
  const result = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) result.addEventListener(name.slice(2), value);
    else if (value !== false && value != null) result.setAttribute(name, value);
  }
  result.append(...children.flat().filter((child) => child != null));
  return result;
}

/** Makes control characters visible, except for line breaks and tabs. */
const visible = (text) =>
  text
    .replace(/[\u0000-\u0008\u000b\u000c\u000e-\u001f]/g, (c) => String.fromCharCode(0x2400 + c.charCodeAt(0)))
    .replace(/[\u007f-\u009f\u200b-\u200f\u202a-\u202e\u2066-\u2069\ufeff]/g, (c) => `⟨U+${c.charCodeAt(0).toString(16).padStart(4, "0")}⟩`);

/** Text for Plotly, which would read tags in it. */
const plain = (text) => visible(text).replace(/&/g, "&amp;").replace(/</g, "&lt;").replace(/>/g, "&gt;");

async function unpack(id) {
  const bytes = Uint8Array.from(atob(byId(id).textContent.trim()), (character) => character.charCodeAt(0));
  return new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"))).text();
}

function card(title, ...children) {
  return element("div", { class: "card wide" }, element("h2", {}, title), ...children);
}

/** A table. On a phone, each row of a `stacked` one is a list of its cells with their headings. */
function table(columns, rows, { stacked = false } = {}) {
  const head = element("tr", {}, columns.map((name) => element("th", { scope: "col" }, name)));
  const body = rows.map((row) => element("tr", {}, row.map((cell, i) => element("td", { "data-column": stacked && columns[i] }, cell == null ? "–" : cell instanceof Node ? cell : visible(String(cell))))));
  return element("div", { class: "scroll" }, element("table", { class: stacked && "stacked" }, element("thead", {}, head), element("tbody", {}, body)));
}

/** A card with a chart. `describe` returns its traces and layout; it is plotted when it becomes visible. */
function chart(title, describe, { wide = false, note = null } = {}) {
  const plot = element("div", { class: wide ? "chart tall" : "chart", role: "img", "aria-label": title });
  const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
  charts.push(() => {
    if (plot.offsetParent === null) return;
    const { traces, x = "", y = "", ...layout } = describe();
    const axis = (text) => ({ title: { text, font: { size: 11 } }, gridcolor: color("line"), zerolinecolor: color("line"), automargin: true });
    const defaults = {
      margin: { l: 48, r: 10, t: 6, b: 30 }, paper_bgcolor: "rgba(0,0,0,0)", plot_bgcolor: "rgba(0,0,0,0)",
      font: { color: color("text"), size: 12 }, colorway: COLORS, hovermode: "closest", showlegend: traces.length > 1,
      legend: { orientation: "h", y: 1.02, yanchor: "bottom", font: { size: 11 }, traceorder: "normal" },
      dragmode: matchMedia("(pointer: coarse)").matches ? false : "zoom", // a finger scrolls the page
    };
    const axes = { xaxis: { ...axis(x), ...layout.xaxis }, yaxis: { ...axis(y), ...layout.yaxis } };
    const named = traces.map((trace) => (trace.name ? { ...trace, name: plain(trace.name) } : trace));
    Plotly.react(plot, named, { ...defaults, ...layout, ...axes }, { displayModeBar: false, responsive: true });
  });
  const save = element("button", { type: "button", class: "save", title: "Save this chart as SVG", "aria-label": `Save ${title} as SVG`, onclick: () => saveChart(plot, title) }, "SVG");
  return element("div", { class: wide ? "card wide" : "card" }, save, element("h2", {}, visible(title)), plot, note && element("p", { class: "soft" }, note));
}

/** Downloads a chart as SVG, black on white in both themes. */
function saveChart(plot, title) {
  const axis = (name) => ({ ...plot.layout[name], gridcolor: "#dddddd", zerolinecolor: "#dddddd" });
  const layout = { ...plot.layout, paper_bgcolor: "#ffffff", font: { color: "#000000", size: 12 }, xaxis: axis("xaxis"), yaxis: axis("yaxis") };
  const size = { width: plot.offsetWidth, height: plot.offsetHeight };
  return Plotly.downloadImage({ data: plot.data, layout }, { format: "svg", filename: title.replace(/[^\w.-]+/g, "_"), ...size });
}

/** The color that a variant has in the study's figure. The dark theme lightens it, since it may be black. */
function variantColor(name) {
  const color = data.compare.colors[name] ?? "#8f97a3";
  if (document.documentElement.dataset.theme !== "dark") return color;
  return color.replace(/\w\w/g, (channel) => Math.round(0.55 * parseInt(channel, 16) + 0.45 * 255).toString(16));
}

/** A run has the color of its variant, unless all runs would then look the same. */
function runColor(run) {
  const index = data.runs.indexOf(run);
  const colors = new Set(Object.values(data.compare?.colors ?? {}));
  return colors.size > 1 ? variantColor(data.compare.run_variants[index]) : COLORS[index % COLORS.length];
}

/** The name of a run after a dot of its color. The dot follows the theme, as the charts do. */
function legendEntry(run) {
  const entry = element("span", {}, run.name);
  charts.push(() => entry.style.setProperty("--color", runColor(run)));
  return entry;
}

const plotAll = () => charts.forEach((plot) => plot());

/** Points of a column against the chosen cost, without empty cells. */
function points(run, column, scale = 1) {
  const cost = run.metrics[byId("cost").value];
  const rows = (run.metrics[column] || []).map((value, i) => [cost[i], value]).filter(([x, y]) => x != null && y != null);
  return { x: rows.map(([x]) => x), y: rows.map(([, y]) => y * scale) };
}

/** A dotted line at each fork of a branch, for the layout of a chart against the chosen cost. */
function forkLines() {
  const forks = new Map(data.runs.filter((run) => run.fork).map(({ fork, metrics }) =>
    [metrics[byId("cost").value]?.[metrics.rollout_step.indexOf(fork.rollout_step)], fork]));
  forks.delete(undefined); // the trunk logged no row there
  const text = (fork) => (data.runs.length > 1 ? "fork" : `fork from ${plain(fork.trunk)}`);
  return {
    shapes: [...forks.keys()].map((x) => ({ type: "line", x0: x, x1: x, yref: "paper", y0: 0, y1: 1, line: { dash: "dot", width: 1.5, color: "#8f97a3" } })),
    annotations: [...forks].map(([x, fork]) => ({ x, yref: "paper", y: 0, text: text(fork), showarrow: false, xanchor: "left", yanchor: "bottom", font: { size: 11, color: "#8f97a3" } })),
  };
}

/** The curve of a branch from its last point in common with its trunk, which it would otherwise hide. */
function afterFork(curve, trunk) {
  if (!trunk) return curve;
  const differs = curve.x.findIndex((x, i) => x !== trunk.x[i] || curve.y[i] !== trunk.y[i]);
  const first = Math.max(0, differs - 1);
  return Object.fromEntries(Object.entries(curve).map(([key, value]) => [key, Array.isArray(value) ? value.slice(first) : value]));
}

/** The run from which the run of this name branches, if both are on the page. */
function trunkOf(name) {
  const fork = data.runs.find((run) => run.name === name)?.fork;
  return data.runs.find((run) => run.name === fork?.trunk && run.name !== name);
}

/** The area between two curves, with its name in the legend. */
function band(x, low, high, { fillcolor = BAND, name = "" } = {}) {
  const edge = { x, mode: "lines", line: { width: 0 }, showlegend: false, hoverinfo: "skip" };
  return [{ ...edge, y: low }, { ...edge, y: high, fill: "tonexty", fillcolor, name, showlegend: Boolean(name) }];
}

/** Stacked bars for the keys of `series`, in the order of `colors`. */
function bars(x, series, colors) {
  const names = Object.keys(colors).filter((name) => name in series);
  return names.map((name) => ({ type: "bar", x, y: series[name], name, marker: { color: colors[name] } }));
}

function overview() {
  const hasSeveral = data.runs.length > 1; // then the comparison shows how they improved
  const findings = data.runs.flatMap((run) => run.findings.map((finding) => [run, finding]))
    .filter(([, finding]) => !hasSeveral || finding.level !== "good")
    .sort(([, a], [, b]) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level))
    .map(([run, finding]) => element("article", { class: `card finding ${finding.level}` },
      element("h2", {}, hasSeveral ? `${run.name}: ${finding.title}` : finding.title),
      element("p", {}, finding.evidence), element("p", { class: "soft" }, finding.fix)));
  if (!findings.length) findings.push(element("article", { class: "card finding good" }, element("h2", {}, "No problems detected")));
  const legend = hasSeveral
    ? element("p", { class: "legend" }, data.runs.map(legendEntry)) : null;
  const panels = data.panels.map(hasSeveral ? comparisonPanel : runPanel);
  const incentives = hasSeveral ? [] : incentiveCards(data.runs[0]);
  return [element("div", { class: "grid findings" }, findings), ...incentives, legend, element("div", { class: "grid" }, panels)].filter(Boolean);
}

const chosenCost = () => data.costs[byId("cost").value];

function curve({ x, y }, name, color) {
  const dash = x.length === 2 ? "dot" : "solid"; // nothing is known between the first and the last validation
  return { x, y, name, mode: x.length < 30 ? "lines+markers" : "lines", marker: { size: 5 }, line: { color, width: 2, dash } };
}

/** All columns of a panel for one run. */
function runPanel(panel) {
  const [run] = data.runs;
  const columns = Object.entries(panel.columns);
  const needsLabel = columns.length === 1 && columns[0][1] !== panel.title;
  return chart(needsLabel ? `${panel.title}: ${columns[0][1]}` : panel.title, () => {
    const traces = columns.map(([column, label], i) => curve(points(run, column, panel.scale), weighted(run, column, label), COLORS[i]));
    const interval = run.score in panel.columns ? validationInterval(run, panel.scale) : [];
    return { traces: [...interval, ...traces], x: chosenCost(), y: panel.unit, ...FROM_ZERO, ...forkLines(), showlegend: traces.length > 1 };
  });
}

/** The label of a column. That of a part of the reward names its weight, unless a resume may have changed it. */
function weighted(run, column, label) {
  const weight = run.part_weights[column.match(/^(?:val\/)?reward\/(.+)/)?.[1]];
  const hasChanged = "val/restarted" in run.metrics || "val/reward_restarted" in run.metrics;
  return typeof weight !== "number" || weight === 1 || hasChanged ? label : `${label} (weight ${weight})`;
}

/** One column of a panel, which a menu selects, for all runs. */
function comparisonPanel(panel) {
  const options = Object.entries(panel.columns).map(([column, label]) => element("option", { value: column }, label));
  const menu = element("select", { "aria-label": panel.title, onchange: plotAll }, options);
  const result = chart(panel.title, () => {
    const chosen = (run) => run && points(run, menu.value, panel.scale);
    const traces = data.runs.map((run) => curve(afterFork(chosen(run), chosen(trunkOf(run.name))), run.name, runColor(run)));
    return { traces, x: chosenCost(), y: panel.unit, ...FROM_ZERO, ...forkLines(), showlegend: false };
  });
  if (options.length > 1) result.querySelector("h2").append(" ", menu);
  return result;
}

/** The standard errors of each validation. They are no 95% interval, since they vanish at 0 and 100%. */
function validationInterval(run, scale) {
  const { x, y } = points(run, run.score, scale), error = points(run, "val/stderr", 1.96 * scale).y;
  const [least, most] = run.has_verdicts ? [0, scale] : [-Infinity, Infinity];
  if (error.length !== y.length) return [];
  if (x.length <= 2) return [{ x, y, error_y: { array: error }, mode: "markers", marker: { size: 1, color: COLORS[0] }, name: "± 1.96 standard errors", showlegend: false }];
  return band(x, y.map((value, i) => Math.max(least, value - error[i])), y.map((value, i) => Math.min(most, value + error[i])), { name: "± 1.96 standard errors" });
}

function budgets() {
  const hasSeveral = data.runs.length > 1, equal = new Map(); // runs by what their equal budgets are
  const cards = data.runs.flatMap((run) => {
    const { steps, responses, calibration, plan, by_pass_rate } = run.budgets, cards = [], title = (text) => (hasSeveral ? `${run.name}: ${text}` : text[0].toUpperCase() + text.slice(1));
    if (steps.length) {
      const colors = Object.fromEntries(Object.keys(responses).map((name, i) => [name, SCORE_COLORS[i]]));
      cards.push(chart(title(run.has_verdicts ? "responses by accuracy of their prompt" : "responses by reward"), () => ({
        traces: bars(steps, responses, colors), barmode: "stack", barnorm: "percent", bargap: 0, x: "rollout step", y: "% of the responses",
        xaxis: steps.length < 10 ? { dtick: 1 } : {},
      })));
    }
    if (new Set(by_pass_rate.map(([, budget]) => budget)).size > 1) cards.push(budgetsByPassRate(title("budget by predicted pass rate"), by_pass_rate));
    if (calibration.length) {
      cards.push(chart(title("predicted and observed pass rates"), () => ({
        traces: [
          { x: [0, 1], y: [0, 1], mode: "lines", line: { dash: "dot", color: "#8f97a3" }, name: "equal" },
          { x: calibration.map(([x]) => x), y: calibration.map(([, y]) => y), text: calibration.map((row) => `${row[2]} groups`), mode: "lines+markers", name: "groups" },
        ],
        x: "predicted by the sampler", y: "observed", xaxis: { range: [0, 1] }, yaxis: { range: [0, 1] },
      })));
    }
    if (run.objective) cards.push(promptWeights(title("weight of a prompt by its accuracy"), run.objective));
    const sizes = [...new Set(plan.map(([budget]) => budget))];
    if (sizes.length > 1) cards.push(card(title("latest budgets"), table(["responses", "reason", "question"], plan)));
    if (sizes.length === 1) equal.set(sizes[0], [...(equal.get(sizes[0]) || []), run.name]);
    return cards;
  });
  const texts = [...equal].map(([size, names]) => `${names.length < data.runs.length ? `${names.join(", ")}: each` : "Each"} prompt of the latest budgets got ${size} responses.`);
  return element("div", { class: "grid" }, tokenUses(), trainedPrompts(), cards, texts.length ? card("Equal budgets", texts.map((text) => element("p", {}, text))) : null);
}

/** A circle for each pair of pass rate and budget, whose area is its number of prompts, and the mean budget. */
function budgetsByPassRate(title, rows) {
  const most = Math.max(...rows.map(([, , count]) => count));
  const rates = [...new Set(rows.map(([rate]) => rate))];
  const means = rates.map((rate) => {
    const atRate = rows.filter(([other]) => other === rate);
    return sum(atRate.map(([, budget, count]) => budget * count)) / sum(atRate.map(([, , count]) => count));
  });
  const circles = {
    x: rows.map(([rate]) => rate), y: rows.map(([, budget]) => budget), text: rows.map(([, , count]) => `${count} prompts`),
    mode: "markers", name: "prompts", marker: { size: rows.map(([, , count]) => Math.max(3, 20 * Math.sqrt(count / most))) },
  };
  return chart(title, () => ({
    traces: [circles, { x: rates, y: means, mode: "lines", name: "mean" }], x: "pass rate predicted by the sampler", y: "responses",
  }));
}

/** What the generated tokens of each run were used for. */
function tokenUses() {
  const runs = data.runs.filter((run) => run.token_use), hasSeveral = data.runs.length > 1;
  const uses = Object.keys(TOKEN_USES).filter((name) => runs.some((run) => run.token_use[name] >= 0.01));
  if (!uses.length) return null;
  const note = "To generate less for validation, raise val_every or lower datamodule.val_responses.";
  return chart("Use of all generated tokens", () => ({
    traces: runs.map((run) => {
      const { name, token_use } = run;
      const shares = uses.map((use) => token_use[use] || 0);
      return { type: "bar", orientation: "h", name, x: shares.map((share) => 100 * share), y: uses.map((use) => TOKEN_USES[use]), text: shares.map(percent), textangle: 0, marker: { color: runColor(run) } };
    }),
    x: "%", yaxis: { autorange: "reversed" },
  }), { wide: hasSeveral, note: runs.some((run) => run.token_use.val >= 0.4) ? note : null });
}

/** Shows how many prompts of each finished run trained, and how often. */
function trainedPrompts() {
  const hasSeveral = data.runs.length > 1;
  const rows = data.runs.flatMap((run) => run.trained_prompts.map((row) => (hasSeveral ? [run.name, ...row] : row)));
  if (!rows.length) return null;
  const columns = [...(hasSeveral ? ["run"] : []), "data", "prompts that trained", "their share", "most times that one trained", "share of the training on their most repeated tenth"];
  const note = "A prompt trains once in each step in which the sampler gives the algorithm a response to it, whatever its advantage is. In brackets is what uniform budgets are expected to give with as many responses.";
  return card("Prompts that trained", table(columns, rows, { stacked: true }), element("p", { class: "soft" }, note));
}

function promptWeights(title, { rates, low, high, weights, predicted }) {
  return chart(title, () => ({
    traces: [
      ...band(rates, low, high, { name: "95% interval" }), { x: rates, y: weights, mode: "lines+markers", name: "this run", line: { color: COLORS[0] } },
      ...(predicted ? [{ x: rates, y: predicted, mode: "lines", name: "predicted for equal budgets", line: { dash: "dash", color: COLORS[1] } }] : []),
    ],
    x: "accuracy of the prompt", y: "weight (mean 1)",
  }));
}

function time() {
  return element("div", { class: "grid" }, data.runs.flatMap((run) => [
    chart(data.runs.length > 1 ? `Seconds of each rollout step: ${run.name}` : "Seconds of each rollout step", () => ({
      traces: bars(run.metrics.rollout_step, run.seconds, ACTIVITY_COLORS), barmode: "stack", showlegend: true, x: "rollout step; 0 is the time before the first", y: "seconds",
      xaxis: run.metrics.rollout_step.length < 10 ? { dtick: 1 } : {},
    }), { wide: true, note: activityShares(run) }),
    Object.keys(run.ranks).length ? rankChart(run) : null,
  ]));
}

function activityShares(run) {
  const totals = Object.entries(run.seconds).map(([name, seconds]) => [name, sum(seconds)]), total = sum(totals.map(([, seconds]) => seconds));
  return `Of all time: ${totals.sort((a, b) => b[1] - a[1]).map(([name, seconds]) => `${name} ${percent(seconds / total)}`).join(", ")}.`;
}

/** Seconds of each rank in a rollout step; at first, in the longest. */
function rankChart(run) {
  const total = (step) => sum(Object.values(run.ranks[step]).flat()), steps = Object.keys(run.ranks);
  const longest = steps.reduce((best, step) => (total(step) > total(best) ? step : best));
  const menu = element("select", { "aria-label": "Rollout step", onchange: plotAll }, steps.map((step) => element("option", { value: step, selected: step === longest }, `step ${step}`)));
  const result = chart(`Seconds by rank: ${run.name}`, () => {
    const ranks = Object.values(run.ranks[menu.value])[0].map((_, rank) => `rank ${rank}`);
    const traces = bars(ranks, run.ranks[menu.value], ACTIVITY_COLORS).map(({ x, y, ...trace }) => ({ ...trace, x: y, y: x, orientation: "h" }));
    return { traces, barmode: "stack", x: "seconds" };
  }, { wide: true });
  result.querySelector("h2").after(menu);
  return result;
}

/** A cell of the comparison, in which text between ** is bold. */
const markedCell = (text) => element("span", {}, visible(text).split("**").map((piece, i) => (i % 2 ? element("strong", {}, piece) : piece)));

function compare() {
  const { parts, notes, warnings, score, differences, interval } = data.compare, settings = Object.entries(differences);
  const text = (value) => (typeof value === "object" ? JSON.stringify(value) : value);
  return element("div", { class: "grid" },
    warnings.length ? [element("article", { class: "card wide finding watch" }, element("h2", {}, "Warnings"), warnings.map((warning) => element("p", {}, visible(warning))))] : [],
    chart(interval ? `Validation: mean over seeds (shaded: ${interval})` : "Validation", () => ({ traces: seedCurves(), x: chosenCost(), y: score, ...forkLines() }), { wide: true }),
    parts.map(({ title, rows: [columns, ...rows] }) => card(title, table(columns, rows.map((row) => row.map(markedCell)), { stacked: true }))),
    card("Notes", notes.map((note) => element("p", { class: "soft" }, visible(note)))),
    card("Settings that differ", settings.length
      ? table(["setting", ...data.runs.map((run) => run.name)], settings.map(([key, values]) => [key, ...values.map(text)]), { stacked: true })
      : element("p", {}, "No setting other than the seed differs.")));
}

/** The mean curve of each variant with its interval. */
function seedCurves() {
  const curves = data.compare.curves[byId("cost").value];
  return curves.flatMap((whole, i) => {
    const { name, x, y, low, high } = afterFork(whole, curves.find((other) => other.name === trunkOf(whole.name)?.name));
    const color = variantColor(name);
    // In a grid, the variants of several panels of the figure share a color.
    const numRepeats = curves.slice(0, i).filter((other) => variantColor(other.name) === color).length;
    const dash = DASHES[numRepeats % DASHES.length];
    return [...band(x, low, high, { fillcolor: `${color}26` }), { x, y, name, mode: "lines+markers", line: { color, dash } }];
  });
}

/** The state and progress of a run; of several, those that have not finished. */
function statusLines() {
  const line = (state, text) => element("p", { class: `status ${state}` }, text), [first] = data.runs;
  const origin = first.fork ? ` Branch of ${first.fork.trunk} at rollout step ${first.fork.rollout_step}.` : "";
  if (data.runs.length === 1) return [line(first.status.state, first.status.text + origin)];
  const open = data.runs.filter((run) => run.status.state !== "finished");
  const count = line("finished", `${data.runs.length - open.length} of ${data.runs.length} runs have finished.`);
  return [count, ...open.map(({ name, status }) => line(status.state, `${name}: ${status.text}`))];
}

function showTab(name) {
  for (const tab of document.querySelectorAll("[role=tab]")) {
    const isSelected = tab.textContent === name;
    tab.setAttribute("aria-selected", isSelected);
    tab.tabIndex = isSelected ? 0 : -1;
    byId(`part-${tab.textContent}`).hidden = !isSelected;
  }
  history.replaceState(null, "", `#${name}`);
  plotAll();
}

function setTheme(name) {
  document.documentElement.dataset.theme = name;
  if (data) plotAll();
}

function makeTabs(tabs) {
  const names = Object.keys(tabs), nav = document.querySelector("nav");
  nav.append(...names.map((name) =>
    element("button", { type: "button", role: "tab", id: `tab-${name}`, "aria-controls": `part-${name}`, onclick: () => showTab(name) }, name)));
  nav.addEventListener("keydown", (event) => {
    const step = { ArrowRight: 1, ArrowLeft: -1 }[event.key];
    if (!step) return;
    const next = names[(names.indexOf(event.target.textContent) + step + names.length) % names.length];
    showTab(next);
    byId(`tab-${next}`).focus();
  });
  document.querySelector("main").replaceChildren(...names.map((name) =>
    element("section", { id: `part-${name}`, role: "tabpanel", "aria-labelledby": `tab-${name}`, hidden: true }, tabs[name]())));
  const anchor = decodeURIComponent(location.hash.slice(1));
  showTab(names.includes(anchor) ? anchor : names[0]);
}

async function start() {
  setTheme(matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  if (typeof DecompressionStream === "undefined") throw new Error("This page needs a browser from 2023 or later.");
  const library = element("script");
  [library.textContent, data] = await Promise.all([unpack("plotly"), unpack("data").then(JSON.parse)]);
  document.head.append(library);
  byId("status").append(...statusLines());
  byId("about").firstChild.textContent = data.about;
  byId("about").append(...data.provenance.map((line) => element("p", {}, line)));
  byId("cost").append(...Object.entries(data.costs).map(([value, label]) => element("option", { value }, label)));
  byId("cost").addEventListener("change", plotAll);
  byId("theme").addEventListener("click", () => setTheme(document.documentElement.dataset.theme === "dark" ? "light" : "dark"));
  const hasRollouts = data.runs.some((run) => run.rollouts.rows.length);
  const hasBudgets = hasRollouts || data.runs.some((run) => run.trained_prompts.length);
  makeTabs({
    ...(data.compare ? { Compare: compare } : {}), Overview: overview, ...(hasRollouts ? { Rollouts: rollouts } : {}),
    ...(hasBudgets ? { Budgets: budgets } : {}), Time: time,
  });
  if (data.watched) setInterval(async () => { if ((await (await fetch(`/stamp${location.search}`)).text()) !== data.watched) location.reload(); }, 2000);
}

start().catch((error) => { document.querySelector("main").textContent = error.message; throw error; });
