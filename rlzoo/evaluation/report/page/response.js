// One response: its card, and its text or the calls of its episode. The data comes from ../responses.py.

"use strict";

const LONG_READING = 400; // characters; what a call read is folded if it has more
const ORIGINS = { added: "added by the algorithm", given: "given, not generated" };

const counted = (count, noun) => `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;
const isUnscored = (row) => row.verdict === "unverifiable";
const isOwn = (row) => row.origin === "own"; // only these count in accuracies and means
const rewardText = (row) => (isUnscored(row) && !row.advantage ? "no reward" : `reward ${row.reward}`);

/** Short facts after a title. A line breaks between them. */
const factList = (facts) => facts.filter(Boolean).flatMap((fact) => [element("span", { class: "soft" }, "\u00a0· "), element("span", { class: "soft fact" }, fact)]);

/**
 * The card of a response. `view` has the `rollouts` of its run, `hasVerdicts`, the `pattern` of the
 * search, and in `colors` the column by which tokens are colored.
 */
function responseCard(row, view, { rank = "", isMatch = true } = {}) {
  const { hasVerdicts } = view, reward = rewardText(row) + rank;
  const answer = row.answer_read == null ? row.lacks_answer && "no answer" : `answer “${visible(row.answer_read)}”`;
  const facts = [
    ORIGINS[row.origin], answer, hasVerdicts && reward, row.advantage != null && `advantage ${row.advantage}`,
    row.calls && counted(row.calls.length, "call"), `${counted(row.length, "token")}${row.truncated ? ", truncated" : ""}`,
  ];
  return element("article", { class: isMatch ? "card" : "card other" },
    element("strong", { class: row.verdict }, hasVerdicts ? row.verdict : reward), factList(facts),
    row.parts.length ? element("p", { class: "parts" }, row.parts.map((part) => partLabel(part, row))) : null,
    row.environment_error ? element("p", { class: "text unverifiable" }, visible(row.environment_error)) : null,
    row.aborted_by ? element("p", { class: "text wrong" }, `Ended by ${visible(row.aborted_by)}`) : null,
    responseBody(row, view));
}

/** A part's score, which stands out if the part pays this response more than its group. */
function partLabel({ name, score, weight, is_above }, row) {
  const groupMean = row.group_means[`reward/${name}`];
  const text = score == null ? `${name} failed` : `${name} ${score}${weight == null || weight === 1 ? "" : ` × ${weight}`}`;
  return element("span", { class: is_above && "above", title: groupMean != null && `mean of the group: ${groupMean}` }, visible(text));
}

function responseBody(row, view) {
  const whole = () => element("p", { class: "text" }, policyText(row, view, row.response, 0, row.response_ids?.length));
  if (!row.calls) return whole();
  if (!row.calls.length) return element("p", { class: "soft" }, "The policy was never called.");
  const calls = element("ol", { class: "calls" }, row.calls.map((call, i) => callItem(row, view, call, i + 1)));
  return row.calls[0].wrote == null ? element("div", {}, calls, whole()) : calls; // without the tokenizer, calls have no texts
}

/** What a call read, wrote and earned. */
function callItem(row, view, call, number) {
  const [, start, stop] = call.span;
  const facts = [call.reward != null && `reward ${call.reward}`, `wrote ${counted(stop - start, "token")}`, call.state != null && `state ${visible(call.state)}`];
  return element("li", {},
    element("p", {}, element("strong", {}, `call ${number}`), factList(facts)),
    reading(row, view, call),
    call.wrote == null ? null : element("p", { class: "text written" }, policyText(row, view, call.wrote, start, stop)));
}

/** What a call read. Of a call that continues another one, only what is new. */
function reading(row, view, call) {
  const [first, start] = call.span, tokens = counted(start - first, "token");
  const before = call.reads_prompt ? "the prompt" : call.continues && `all of call ${call.continues}`;
  const summary = before ? `read ${before}${start > first ? `, then ${tokens}` : ""}` : `read a new context of ${tokens}`;
  const text = `${(call.reads_prompt && view.rollouts.prompts[row.prompt_id].text) || ""}${call.read ?? ""}`;
  if (!text) return element("div", { class: "read soft" }, summary);
  const isOpen = (start > first && text.length <= LONG_READING) || Boolean(view.pattern && hasMatch(call.read, view.pattern));
  return element("details", { class: "read", open: isOpen }, element("summary", { class: "soft" }, summary), element("p", { class: "text" }, marked(text, view.pattern)));
}

/** Text that the policy wrote, which is its tokens from `start` to `stop`. */
function policyText(row, { rollouts, colors, pattern }, text, start, stop) {
  if (!colors || !rollouts.vocabulary) return marked(text, pattern);
  const values = row[colors], byRatio = colors === "logprob_gap";
  if (!values.length) return [element("span", { class: "soft" }, "The trainer has not scored this response. "), visible(text)];
  return row.response_ids.slice(start, stop).map((id, i) => {
    const value = values[start + i], opacity = Math.min(1, Math.abs(value) / (byRatio ? 0.2 : 3)).toFixed(2);
    const color = byRatio && value < 0 ? "31, 119, 180" : "224, 123, 40";
    const title = byRatio ? `ratio ${Math.exp(value).toFixed(3)}` : `log-prob ${value}`;
    return element("span", { title, style: `background: rgba(${color}, ${opacity})` }, visible(rollouts.vocabulary[id]));
  });
}
