// The tab with the responses: filters, a list of groups, and the cards of one group.

"use strict";

const MAX_GROUPS = 300; // in the list; filters find the others
const VERDICT_FILTERS = {
  "any verdict": () => true,
  correct: (row) => row.verdict === "correct",
  wrong: (row) => row.verdict === "wrong",
  "wrong, but favoured": (row) => row.verdict === "wrong" && row.is_favoured,
  unverifiable: (row) => row.verdict === "unverifiable",
};
const TOKEN_COLORS = { "no colors": null, "color by log-prob": "sampler_logprobs", "color by ratio of trainer to engine": "logprob_gap" };

/** The share of the policy's own responses that are correct; null if there are none. */
const accuracy = (rows) => (rows.some(isOwn) ? mean(rows.filter(isOwn).map((row) => Number(row.verdict === "correct"))) : null);
const groupMean = (group, column = "reward") => group[0].group_means[column]; // null if no response has a score
const groupKey = (row) => `${row.step} ${row.prompt_id}`;
const longest = (group) => Math.max(...group.map((row) => row.length));

function groupBy(items, key) {
  const groups = new Map();
  for (const item of items) {
    if (!groups.has(key(item))) groups.set(key(item), []);
    groups.get(key(item)).push(item);
  }
  return [...groups.values()];
}

/** The policy's own responses in a group that have a reward, the lowest first. */
const byReward = (group) => group.filter((row) => isOwn(row) && !isUnscored(row)).sort((a, b) => a.reward - b.reward);

/** By name, a number for each group by which the list is sorted, the highest first and null last. */
function groupOrders(rows, hasVerdicts) {
  const negated = (value) => (value == null ? null : -value);
  const parts = new Set(rows.flatMap((row) => row.parts.map((part) => part.name)));
  return new Map([
    ["by step", () => 0], ["longest first", longest],
    ...(hasVerdicts ? [["fewest correct first", (group) => negated(accuracy(group))], ["most correct first", accuracy]] : []),
    ["lowest reward first", (group) => negated(groupMean(group))], ["highest reward first", (group) => groupMean(group)],
    ...[...parts].map((name) => [`highest ${name} score first`, (group) => groupMean(group, `reward/${name}`)]),
  ]);
}

/** The tab with the responses. A group is the responses to a prompt in one step. */
function rollouts() {
  const options = (names) => names.map((name) => element("option", { value: name }, name));
  const select = (label, names, onchange) => element("select", { "aria-label": label, onchange }, options(names));
  const runMenu = select("Run", data.runs.map((run) => run.name), () => openRun());
  const search = element("input", { type: "search", placeholder: "search questions and responses", "aria-label": "Search", oninput: () => list() });
  const isRegex = element("input", { type: "checkbox", onchange: () => list() });
  const verdict = select("Verdict", Object.keys(VERDICT_FILTERS), () => list());
  const number = (label) => element("input", { type: "number", step: "any", placeholder: label, "aria-label": label, oninput: () => list() });
  const low = number("reward from"), high = number("reward to"), step = number("step");
  const order = select("Order", [], () => list());
  const colors = select("Token colors", Object.keys(TOKEN_COLORS), () => selected && openGroup(selected));
  const change = element("div", { class: "card change" });
  const summary = element("p", { class: "soft", role: "status" }), entries = element("div", { class: "list card" }), details = element("div");
  const matchNote = element("span");
  const matchChart = element("div", { class: "matches" }, chart("Responses that match", () => matchCurve(ownRows, charted), { note: matchNote }));
  let run, fork, hasVerdicts, orders, groups, ownRows, ownGroups, pattern, matches, selected;
  let found, charted; // sets of responses: all that the filters find, and the policy's own among them that match in what it wrote

  function openRun() {
    ({ rollouts: run, has_verdicts: hasVerdicts, fork } = data.runs[runMenu.selectedIndex]);
    verdict.hidden = !hasVerdicts;
    verdict.selectedIndex = 0;
    orders = groupOrders(run.rows, hasVerdicts);
    order.replaceChildren(...options([...orders.keys()]));
    groups = groupBy(run.rows, groupKey);
    ownRows = run.rows.filter(isOwn);
    ownGroups = groupBy(ownRows, groupKey);
    list();
    showChange(changes(), 0);
  }
  const meanText = (group) => (groupMean(group) == null ? "no reward" : `mean reward ${groupMean(group)}`);
  const range = (group) => (groupMean(group) == null ? "" : ` (${byReward(group)[0].reward} to ${byReward(group).at(-1).reward})`);
  function summarize(group) {
    const numOwn = group.filter(isOwn).length, numAdded = group.length - numOwn;
    const scores = hasVerdicts ? `${percent(accuracy(group))} of ${numOwn} correct · ${meanText(group)}` : meanText(group) + range(group);
    return [`step ${group[0].step}`, numOwn && scores, numAdded && `${numAdded} added`].filter(Boolean).join(" · ");
  }
  const hasBounds = () => low.value !== "" || high.value !== "";
  const hasReward = (row) => !isUnscored(row) && (low.value === "" || row.reward >= +low.value) && (high.value === "" || row.reward <= +high.value);

  /** Applies the filters to all responses. Returns the error of an invalid regular expression. */
  function findResponses() {
    try {
      pattern = searchPattern(search.value, isRegex.checked);
    } catch (error) {
      found = charted = new Set();
      matchChart.hidden = true;
      return error.message;
    }
    const rows = run.rows.filter((row) => VERDICT_FILTERS[verdict.value](row) && (!hasBounds() || hasReward(row)));
    const written = new Set(rows.filter((row) => !pattern || wroteMatch(row, pattern)));
    charted = new Set([...written].filter(isOwn));
    found = new Set(rows.filter((row) => written.has(row) || readMatch(row, run.prompts[row.prompt_id], pattern)));
    matchChart.hidden = !charted.size || !(pattern || verdict.selectedIndex || hasBounds());
    const numRead = found.size - written.size;
    matchNote.textContent = describeMatches(ownRows, charted, hasVerdicts && !verdict.selectedIndex)
      + (numRead ? ` The list also has ${counted(numRead, "response")} with a match only in what the policy read.` : "");
    return null;
  }

  /** Lists the groups with a response that matches the filters, and opens the first one. */
  function list() {
    const error = findResponses(), key = (group) => orders.get(order.value)(group) ?? -Number.MAX_VALUE;
    matches = groups.filter((group) => (step.value === "" || group[0].step === +step.value) && group.some((row) => found.has(row)));
    matches.sort((a, b) => key(b) - key(a));
    const limit = matches.length > MAX_GROUPS ? `; the first ${MAX_GROUPS} are listed` : "";
    const earlier = fork ? ` Responses up to step ${fork.rollout_step} are in ${fork.trunk}.` : "";
    summary.textContent = error ?? `${run.description}. ${matches.length.toLocaleString()} groups match${limit}.${earlier}`;
    entries.replaceChildren(...matches.slice(0, MAX_GROUPS).map((group) =>
      element("button", { type: "button", onclick: () => { openGroup(group); details.scrollIntoView({ block: "nearest" }); } },
        element("span", {}, visible(run.prompts[group[0].prompt_id].question)), element("span", { class: "soft" }, summarize(group)))));
    selected = null;
    if (matches.length) openGroup(matches[0]);
    else details.replaceChildren(element("p", { class: "soft" }, "No group matches."));
    if (!matchChart.hidden) plotAll();
  }

  /** The first and the last responses to the same prompt: of validations, those with the largest change of the reward
   * first; without them, of steps that sampled the prompt, the longest training between them first. */
  function changes() {
    const isValidation = run.validated.length > 0, all = isValidation ? groupBy(run.validated, groupKey) : ownGroups;
    const visits = groupBy(all, ([row]) => row.prompt_id).filter((visits) => visits.length > 1);
    const rewardChange = (first, last) => (isUnscored(first) || isUnscored(last) ? 0 : Math.abs(last.reward - first.reward));
    const change = ([[first], [last]]) => (isValidation ? rewardChange(first, last) : last.step - first.step);
    return visits.map((visits) => [visits[0], visits.at(-1)]).sort((a, b) => change(b) - change(a));
  }

  /** Shows what training changed: a typical response of the first and of the last step with a prompt. */
  function showChange(pairs, index) {
    const pair = pairs[index] || [ownGroups[0], ownGroups.at(-1)], isSame = pairs.length > 0, isValidation = run.validated.length > 0;
    change.hidden = !ownGroups.length || pair[0][0].step === pair[1][0].step;
    if (change.hidden) return;
    const question = (group) => element("p", { class: "text soft" }, visible(run.prompts[group[0].prompt_id].question));
    const next = element("button", { type: "button", onclick: () => showChange(pairs, (index + 1) % pairs.length) }, "next prompt");
    const groupResult = (group) => (hasVerdicts ? `${percent(accuracy(group))} correct` : meanText(group));
    const result = (group) => (isValidation ? (hasVerdicts && group[0].verdict) || rewardText(group[0]) : groupResult(group));
    change.replaceChildren(
      element("h2", {}, `First and last responses${isValidation ? " in validation" : ""} `, pairs.length > 1 ? next : null),
      ...(isSame ? [question(pair[0])] : []),
      element("div", { class: "pair" }, pair.map((group) => {
        const scored = byReward(group), row = scored[Math.floor((scored.length - 1) / 2)] ?? group[0];
        return element("div", {}, element("strong", {}, `step ${group[0].step} · ${result(group)}`), isSame ? null : question(group), responseBody(row, { rollouts: run }));
      })),
      element("p", { class: "soft" }, isValidation ? `One response of each validation. ${pairs.length} questions are stored, those whose reward changed most first.`
        : isSame ? `The response with the median reward of each step. ${pairs.length.toLocaleString()} prompts were sampled in several steps.`
        : "The response with the median reward of each step. No prompt was sampled in several steps, so the prompts differ."));
  }

  /** Shows the responses of a group, those that match the filters first, and the other steps that sampled its prompt. */
  function openGroup(group) {
    selected = group;
    [...entries.children].forEach((button, i) => button.setAttribute("aria-pressed", matches[i] === group));
    const id = group[0].prompt_id, prompt = run.prompts[id];
    const visits = groups.filter((other) => other[0].prompt_id === id);
    const visitScore = (visit) => (hasVerdicts && visit.some(isOwn) ? percent(accuracy(visit)) : groupMean(visit) ?? "–");
    const scored = byReward(group), worst = scored[0], best = scored.at(-1);
    const ranks = new Map(best?.reward > worst?.reward ? [[best, " (highest)"], [worst, " (lowest)"]] : []);
    const ordered = [...new Set([...ranks.keys(), ...scored.reverse(), ...group])].sort((a, b) => found.has(b) - found.has(a));
    const view = { rollouts: run, hasVerdicts, pattern, colors: TOKEN_COLORS[colors.value] };
    details.replaceChildren(
      element("div", { class: "card" },
        (prompt.images ?? []).map((src) => (src ? element("img", { src, alt: "An image of the prompt", style: "max-width: 100%; margin-right: 8px" })
          : element("p", { class: "soft" }, "An image that this page does not have; rollouts/ names its file."))),
        element("p", { class: "text" }, marked(prompt.question, pattern)),
        prompt.answer ? element("p", {}, "Reference answer: ", element("strong", {}, visible(prompt.answer))) : null,
        element("p", { class: "soft" }, `${id} · ${summarize(group)} · mean length ${mean(group.map((row) => row.length)).toFixed(0)} tokens`),
        visits.length > 1 ? element("p", {}, "All steps with this prompt: ", visits.map((visit) =>
          element("button", { type: "button", onclick: () => openGroup(visit), "aria-pressed": visit === group }, `${visit[0].step}: ${visitScore(visit)}`))) : null),
      element("div", { class: group.some((row) => row.calls) ? "responses episodes" : "responses" },
        ordered.map((row) => responseCard(row, view, { rank: ranks.get(row), isMatch: found.has(row) }))));
  }

  openRun();
  const filters = [data.runs.length > 1 ? runMenu : null, search, element("label", {}, isRegex, " regular expression"),
    data.runs.some((shown) => shown.has_verdicts) ? verdict : null, low, high, order, step, colors];
  return [change, element("div", { class: "filters" }, filters), summary, matchChart, element("div", { class: "two" }, entries, details)];
}
