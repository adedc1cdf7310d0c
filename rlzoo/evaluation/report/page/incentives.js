// What each part of the reward teaches; the data comes from rlzoo/evaluation/report/incentives.py.

"use strict";

/** A sentence in which text between backticks is code. */
const withCode = (text) => visible(text).split(/`([^`]+)`/).map((piece, i) => (i % 2 ? element("code", {}, piece) : piece));

function incentiveCurve({ behaviour, unit, steps, means }) {
  const y = means.map((value) => (unit === null ? 100 * value : value));
  return chart(`Responses that ${behaviour}`, () => ({
    traces: [{ x: steps, y, mode: "lines+markers" }],
    x: "rollout step",
    y: unit === null ? "% of the responses" : `mean ${unit}`,
    yaxis: { rangemode: "tozero" },
  }));
}

function incentiveExample({ scores, text }) {
  return element("div", {}, element("p", { class: "soft" }, visible(scores)), element("p", { class: "text" }, visible(text)));
}

/** The sentence, and below it the evidence, which is folded unless the incentive is harmful. */
function incentiveCard(incentive) {
  const examples = element("div", {},
    element("p", { class: "text" }, visible(incentive.question)),
    incentive.examples.map(incentiveExample));
  return element("details", { class: "card incentive change", open: incentive.is_harmful, ontoggle: plotAll },
    element("summary", {}, incentive.is_harmful ? element("strong", { class: "wrong" }, "Against correctness: ") : null, withCode(incentive.sentence)),
    element("div", { class: "pair" }, incentiveCurve(incentive), examples),
    incentive.fix && element("p", { class: "text" }, withCode(incentive.fix)),
    element("p", { class: "soft" }, withCode(incentive.evidence)));
}

const incentiveCards = (run) => run.incentives.map(incentiveCard);
