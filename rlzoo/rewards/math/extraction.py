r"""Finds the final answer in a response.

Only the text after the model's thinking counts, and within it only the last `<answer>` element. The
answer is the last `\boxed{...}`, or several boxes that belong together. Without a box, it is the
text after the last "the answer is", "answer:" or `####`, or a JSON field "answer". Failing that, it
is the last line, or the last number or formula near the end of the response.

If the prompt opens the thinking, `rlzoo.rewards.inputs.with_opening_tag` first adds that tag.

Responses come from models and may be hostile, so a pattern here must take linear time or get only a
short piece of the text.
"""

import re
from typing import NamedTuple

from rlzoo.rewards.math.languages import (
    AND,
    ANSWER,
    BOUND,
    ENGLISH_SCALES,
    FOREIGN,
    IS,
    LETTER,
    OR,
    in_english,
    with_spaces,
)
from rlzoo.rewards.math.text_commands import unwrap_text
from rlzoo.rewards.math.units import changes_number

# If a response has no \boxed answer, at most this many characters are searched for its answer. They
# are taken from after a phrase such as "the answer is", or else from the end of the response.
MAX_CHARS = 2000
# Logs keep this many characters of an answer.
LOGGED_CHARS = 200

# The tags with which models mark their thinking. The sources are their chat templates, and the
# reasoning parsers of vLLM and SGLang.
_WORD = "(?:think(?:ing)?|thoughts?|reason(?:ing)?|analysis|scratchpad|monologue|cot|working_out)"
_TAG_NAME = rf"(?:\w{{1,20}}[:|_])?{_WORD}(?:_process|_steps|_fast(?:er)?|:\w{{1,20}})?"
_TOKEN = rf"[\w:]{{0,20}}{_WORD}[\w:]{{0,20}}"
_IS_END = r"/|(?:[\w:]{0,20}[:_])?end(?:_|of|\|)"
# Each pair of regular expressions matches the opening and the closing tag of a thinking block. They
# have no capture groups.
_TAGS = (
    # Matches tags such as <think>, <thought>, <reasoning>, <seed:think>, <mm:think>,
    # <ifm|think_fast>, <think:6124c78e> and <start_working_out>.
    (rf"<(?!end_){_TAG_NAME}>", rf"<(?:/|end_){_TAG_NAME}>"),
    # Matches tokens such as <|begin_of_thought|>, <|START_THINKING|>, <|think|> and
    # <|plamo:begin_think:plamo|>.
    (rf"<\|(?!{_IS_END}){_TOKEN}\|>", rf"<\|(?={_IS_END})/?{_TOKEN}\|>"),
    (r"\[THINK(?:ING)?\]", r"\[/THINK(?:ING)?\]"),  # Magistral
    ("◁think▷", "◁/think▷"),  # Kimi
    # gpt-oss ends its thinking with a final message, or with a message to a tool.
    (
        r"<\|channel\|>\s?analysis",
        r"<\|channel\|>(?!\s?analysis)[^<]{1,80}(?:<\|constrain\|>[^<]{1,20})?<\|message\|>",
    ),
    (r"<\|channel>", r"<channel\|>"),  # Gemma 4
    # The thinking tags of the models MedGemma and Pangu.
    (r"<unused94>|\[unused16\]", r"<unused95>|\[unused17\]"),
    (r"<\|inner_prefix\|>", r"<\|inner_suffix\|>"),  # Apertus
    (r"<\|im_start\|>think", r"<\|im_start\|>answer"),  # s1
    (r"<\|open\|>\s?think\s?<\|sep\|>", r"<\|open\|>\s?response\s?<\|sep\|>"),  # Kimi K3
    (r"<\|message\|>(?<=to=self.{11})", r"<\|message\|>(?<=to=user.{11})"),  # Muse
    # The thinking tags of the models Inkling and Solar Open.
    (r"<\|content_thinking\|>", r"<\|content(?!_think)\w{0,20}\|>"),
)
# These phrases end the thinking and begin the answer in Granite 3.2, HuatuoGPT-o1, and gpt-oss
# without special tokens.
_PHRASES = (
    "Here is my response:",
    "Here's my response:",
    "## Final Response",
    "assistantfinal",
)
_BEGIN = f"(?i:{'|'.join(begin for begin, _ in _TAGS)})"
_END = f"(?i:{'|'.join(end for _, end in _TAGS)})"
BEGIN = re.compile(_BEGIN)
END = re.compile(_END)
ENDS_ON_LINE = re.compile(f"(?i:\n{_TAGS[0][1]}\n|{'|'.join(end for _, end in _TAGS[1:])})")
# Matches markers around an answer, such as <|begin_of_solution|>, <|END_RESPONSE|> and <response>,
# but not <answer>.
_MARK = (
    r"(?i:<\|close\|>\w{1,20}<\|sep\|>|<\|[\w:]{3,40}\|>"
    r"|</?(?:response|output|solution|conclusion|final(?:_answer)?|eo[aes])>)"
)
_MARKS = re.compile(rf"\A(?:\s*{_MARK}){{1,9}}|(?:{_MARK}\s*){{1,9}}\Z")

_ANSWER_TAG = re.compile(r"<answer>((?:[^<]|<(?!/?answer>))*)(</answer>)?", re.IGNORECASE)
_ANY_TAG = re.compile(r"<[^\s<>]{3,60}>|\[(?i:/?think|unused)|◁")


# Matches invisible characters: direction marks, zero-width characters, soft hyphens and variation
# selectors.
_INVISIBLE = re.compile(
    "[\xad\u034f\u061c\u180e\u200b-\u200f\u202a-\u202e\u2060\u2061\u2064-\u206f\u20e3\ufe00-\ufe0f\ufeff]"
)
# Converts the separators that other writing systems use with numbers to those of English.
_SCRIPTS = str.maketrans("٫،؛٪、\u2062\u2063", ".,;%, ,", "٬")


def plain(text: str) -> str:
    """Removes invisible characters, and converts digits and number separators to ASCII."""
    if text.isascii():
        return text
    text = _INVISIBLE.sub("", text).translate(_SCRIPTS)
    return re.sub(r"(?![0-9])\d", lambda digit: str(int(digit[0])), text)


def final_section(text: str) -> str:
    """Returns the text after a response's thinking, narrowed to its last `<answer>` if any."""
    # Remove wrapper tokens such as <response> or <|begin_of_solution|>, even inside a sentence.
    text = re.sub(_MARK, " ", plain(without_thoughts(text)))
    text = text.replace("\r\n", "\n")
    tag = last_tag(text)
    return text if tag is None else tag


def may_have_sections(text: str) -> bool:
    """A fast check for thinking or `<answer>` tags; False means that the text has none."""
    return bool(_ANY_TAG.search(text)) or any(phrase in text for phrase in _PHRASES)


def without_thoughts(text: str) -> str:
    """Returns the text after the last thinking block, without wrapper tags such as <response>.

    Thinking that never ends is removed too, so the result may be "".
    """
    # Undo the double escaping of LaTeX commands. Three backslashes are a line break and a command.
    if text.count(r"\\boxed") > text.count(r"\\\boxed"):
        text = re.sub(r"\\\\(\\\\)|\\(\\)(?=[A-Za-z{}%$])", r"\1\2", text)
    # GLM models mark the answer with special tokens instead of \boxed{}.
    if "<|begin_of_box|>" in text:
        text = text.replace("<|begin_of_box|>", r"\boxed{").replace("<|end_of_box|>", "}")
    if ends := list(END.finditer(text)):
        text = text[ends[-1].end() :]
    for phrase in _PHRASES:
        text = text.rpartition(phrase)[2]
    # When decoded without special tokens, gpt-oss starts its thinking with "analysis". If the text
    # still starts that way, the thinking never ended.
    if text.startswith("analysis") and text[8:9].isalpha():
        return ""
    unclosed = next(filter(begins_thoughts, BEGIN.finditer(text)), None)
    text = text[: unclosed.start()] if unclosed else text
    has_marks = text.lstrip().startswith("<") or text.rstrip().endswith(">")
    return _MARKS.sub("", text) if has_marks else text


def begins_thoughts(tag: re.Match[str]) -> bool:
    """Returns whether a tag opens thinking, and is not a mention like "I used <think> tags"."""
    before = tag.string[max(0, tag.start() - 2) : tag.start()].rstrip(" ")
    return not before or before[-1] in "\n.!?。！？>" or "|" in tag[0]


def last_tag(text: str) -> str | None:
    """Returns the content of the last non-empty `<answer>` element, or None if there is none."""
    tags = [tag for tag in _ANSWER_TAG.finditer(text) if tag[1].strip()]
    # Prefer closed elements. An unclosed one is cut off, or only mentions the tag.
    closed = [tag for tag in tags if tag[2]]
    return (closed or tags)[-1][1] if tags else None


# The following code extracts a response's \boxed{} answers.

_BOX_TOKENS = re.compile(
    r"\\(?:boxed|fbox|framebox)(?:\s*(?P<brace>\{)|\s*(?P<bare>-?\d+(?:[.,/]\d+)*)"
    r"|\s+(?P<letter>[A-Za-z])(?![A-Za-z]))|\\.|[{}]",
    re.DOTALL,
)
_SPACE = r"(?:\s|~|\$|&(?=\s*\\)|\\[()\[\],;:! \\]|\\q?quad(?![a-z])|\\[hv]space\{[^{}]*\}|\*\*)"
_AND = (
    r"(?:[,;]|(?:and|or)(?![a-z])|\\&|&|\\(?:land|lor|wedge|vee)(?![a-z])"
    r"|\\(?:text(?:rm|bf|it|normal)?|mbox|mathrm)\s*\{\s*(?:[,;]|,?\s*(?:and|or))\s*\})"
)
_NAME = r"(?:[A-Za-z][A-Za-z0-9_{}()]{0,8}\s*=)"
# Matches the text that joins two boxes into one answer, such as the "and" in "3 and 7". Spacing and
# dollar signs are ignored.
_JOINED = re.compile(rf"{_SPACE}*{_AND}(?:{_SPACE}|{_AND})*{_NAME}?{_SPACE}*")
_MAYBE_JOINED = re.compile(rf"\b(?:and|or|as well as)\b|[,;]|^{_SPACE}*$")
_BETWEEN_OPERANDS = re.compile(r" ?(?:\} ?\{|[-+]) ?")
_SENTENCE_BREAK = re.compile(r"[A-Za-z]{2}[.!?]\s")
# Matches the text between two boxes that are alternative guesses, as in "3, or it may be 7". In "3,
# or rather 7" the second box replaces the first instead.
_ALTERNATIVE = re.compile(
    r"\bor\b(?! {1,3}(?:rather|better|actually|more precisely|equivalently|in\b|as\b|approx|about))"
    r"[^\d.!?\n]*$|^[\s$]*/[\s$]*$"
)
# The next two patterns match words after a boxed number that change its meaning, such as "or more"
# and "million". The patterns begin with "0" because the caller substitutes 0 for the boxed number.
_BOUND_OR_SCALE = re.compile(
    rf"0 +(?:{LETTER}{{1,12}} +){{0,2}}(or (?:more|less)) *(?:です|입니다)? *(?:[.!\n]|$)"
    rf"|0 +((?:(?:{'|'.join(ENGLISH_SCALES)})\b ?){{1,4}})"
)
# An exclamation mark before a bracket or a period is a factorial, as in "120 (or 5!)".
_OTHER_INTEGER = re.compile(r"0 +or +(-?\d+)[ )]*(?:\.(?!\d)|!(?! ?[).])|[?\n]|$)")
MAYBE = "(?i:maybe|perhaps|possibly)"
# Matches a guess that follows a number and ends the sentence, as in "3, maybe 4."
_GUESS = re.compile(
    rf"(?<=[\d$*)])[,;. ]{{1,4}}\(?(?i:or |but )?{MAYBE} "
    r"[$*\\( ]{0,4}(-?\d{1,20}(?:[./]\d{1,20})?)[$*\\) ]{0,5}(?=\.(?!\d)|[!?\n]|$)(?!\? No\b)"
)
_QUESTION_HEADING = re.compile(r"\b(?:Question|Problem|Q)\b[\s\d*]{0,9}:")
# Two \boxed values may form one answer if they are at most _FAR characters apart. If they are
# closer than _NEAR, no word such as "and" is needed between them. math-verify does the same.
_FAR = 70
_NEAR = 10
# Matches a percent sign or word after a box. The runs of spaces are bounded, because two unbounded
# ones would take quadratic time.
_PERCENT_AFTER = re.compile(
    r"\s{0,9}(?:\$|\\[)\]])?\s{0,9}(?:\\text\{\s{0,9})?"
    r"(?:\\?%|per\s?cent\b|pct\b|percentage\b)",
    re.IGNORECASE,
)
_BOXED_NUMBER = re.compile(r"[-+\d.,/ ]+|-?\\[dt]?frac[\d{} ]+")
# Matches the closing sentence that Minerva's prompt asks for (arXiv:2206.14858, appendix D.2).
_CLOSING = re.compile(r"final answer is:?\s*(\S.{0,200}?)\.?\s*I hope it is correct", re.IGNORECASE)


class Box(NamedTuple):
    start: int  # the position in the text, in characters
    end: int
    content: str


def final_answers(text: str) -> tuple[str, ...]:
    r"""Returns the possible interpretations of a text's boxed answer, or () if it has none.

    Boxes joined only by a comma, "and" or "or" are one answer with several parts. If other words
    stand between two nearby boxes, the second may belong to the first or replace it. One reading is
    then the last box, and the other is all of them. Empty and unclosed boxes are ignored. The text
    after the last box may add to the answer.
    """
    boxes = closed_boxes(text)
    readings = _box_readings(text, boxes)
    if not readings:
        return ()
    rest = text[boxes[-1].end :]
    return tuple(reading + _continuation(rest, boxes[-1].content) for reading in readings)


def _box_readings(text: str, boxes: list[Box]) -> tuple[str, ...]:
    if not boxes:
        return ()
    rest = text[boxes[-1].end :]
    # A base model may go on to invent another question.
    rest = _QUESTION_HEADING.split(rest, maxsplit=1)[0]
    if closing := list(_CLOSING.finditer(rest)):
        return (closing[-1][1],)
    joined, nearby, _ = _last_boxes(text, boxes)
    return tuple(dict.fromkeys((", ".join(joined), ", ".join(nearby))))


def _continuation(rest: str, content: str) -> str:
    """Returns the words after a boxed number that change its meaning, such as "or more".

    Other examples are "million" and "or 9".

    Args:
        rest: the text after the box.
        content: the content of the box.
    """
    after = _with_plain_spaces(unwrap_text(rest[:_FAR])).lstrip("\\)]* ")
    after = _GUESS.sub(r" or \1", f"0 {after}")[1:].lstrip(" ")
    after = re.sub(r"^[,(] ?(?=or )", "", after)
    if not after[:1].isalpha() or not _BOXED_NUMBER.fullmatch(content):
        return ""
    after = with_spaces(in_english(f"0 {after}"))
    if words := _BOUND_OR_SCALE.match(after):
        return rf"\text{{ {words[1] or words[2]}}}"
    guess = _OTHER_INTEGER.match(after)
    is_integer = content.removeprefix("-").isdigit()
    return f", {guess[1]}" if guess and is_integer and guess[1] != content else ""


def joined_boxes(text: str) -> list[str]:
    """Returns the contents of the last box and of boxes joined to it, for example by "and"."""
    boxes = closed_boxes(text)
    return _last_boxes(text, boxes)[0] if boxes else []


def boxed_answer(text: str) -> str | None:
    r"""Returns the content of the last `\boxed{...}` and any boxes joined to it, or None.

    If Minerva's closing sentence ("The final answer is X. I hope it is correct") follows the last
    box, its X is returned instead.
    """
    return next(iter(_box_readings(text, closed_boxes(text))), None)


def encode_answer(answer: str) -> bytes:
    """Returns the start of an answer as bytes, for logs."""
    return answer[:LOGGED_CHARS].encode(errors="replace")


def shorten(response: str) -> str:
    """Cuts a response down to the text that is graded: its last boxed answers.

    For a response without a box, it is the result of `final_section`.
    """
    response = final_section(response)
    readings = final_answers(response)
    if not readings:
        return response
    alone = rf"\boxed{{{readings[0]}}}"
    if final_answers(alone) == readings and not _has_joined_boxes(response, readings[0]):
        return alone
    boxes = closed_boxes(response)
    start = _last_boxes(response, boxes)[-1]
    return response[start : boxes[-1].end + _FAR] if len(readings) > 1 else response[start:]


def _has_joined_boxes(text: str, answer: str) -> bool:
    return ", " in answer and len(joined_boxes(text)) > 1


def closed_boxes(text: str) -> list[Box]:
    """Returns the closed, non-empty boxes of a text. A box within a box counts once."""
    # A stack of the braces that are still open. Each is stored with the number of \boxed answers
    # found before it.
    opened: list[tuple[re.Match[str], int]] = []
    boxes: list[Box] = []
    for token in _BOX_TOKENS.finditer(text):
        if bare := token["bare"] or token["letter"]:
            boxes.append(Box(token.start(), token.end(), bare))
        elif token["brace"] or token[0] == "{":
            opened.append((token, len(boxes)))
        elif token[0] == "}" and opened:
            start, num_before = opened.pop()
            if start["brace"] and len(boxes) - num_before == 2 and _are_operands(text, boxes):
                content = text[start.end() : token.start()].replace(r"\boxed", "")
                boxes[num_before:] = [Box(start.start(), token.end(), content)]
            # Several boxes within another stay separate, since they may be parts or guesses.
            elif start["brace"] and len(boxes) - num_before < 2:
                inner = boxes[num_before:]
                content = _box_content(text, start.end(), token.start(), inner)
                del boxes[num_before:]
                if content:
                    boxes.append(Box(start.start(), token.end(), content))
    return boxes


def _are_operands(text: str, boxes: list[Box]) -> bool:
    """Returns whether the last two boxes are parts of one fraction, sum or difference."""
    return _BETWEEN_OPERANDS.fullmatch(text, boxes[-2].end, boxes[-1].start) is not None


def _box_content(text: str, start: int, end: int, inner: list[Box]) -> str:
    """Returns the content of a box, or of its inner box if the rest adds no number or sign."""
    if not inner:
        return text[start:end].strip()
    (box,) = inner
    before = text[start : box.start]
    after = text[box.end : end]
    rest = unwrap_text(f"{before} {after}")
    if re.search(r"[-\d]", rest) and not PROSE.search(rest) and "=" not in rest:
        return f"{before}{box.content}{after}".strip()
    return box.content


def _last_boxes(text: str, boxes: list[Box]) -> tuple[list[str], list[str], int]:
    """Collects the last boxed value, and earlier ones that belong to the same answer.

    Returns the contents of those that are certainly joined, the contents of those that may be, and
    the position at which the first of the latter begins.
    """
    last = boxes[-1]
    joined = [_with_percent_sign(text, last)]
    nearby = list(joined)
    is_joined = True
    start = last.start
    next_content = last.content
    for box in reversed(boxes[:-1]):
        between = text[box.end : start]
        if len(between) > _FAR:
            break
        english = _translate_between(between)
        is_joined = is_joined and bool(_JOINED.fullmatch(english) or _ALTERNATIVE.search(english))
        is_repeated = box.content == next_content
        may_join = _MAYBE_JOINED.search(english) and not _SENTENCE_BREAK.search(between)
        if not is_joined and len(between) >= _NEAR and (is_repeated or not may_join):
            break
        start = box.start
        next_content = box.content
        if not is_repeated:
            nearby.insert(0, _with_percent_sign(text, box))
            if is_joined:
                joined.insert(0, nearby[0])
    return joined, nearby, start


def _with_percent_sign(text: str, box: Box) -> str:
    """Returns the content of a box, with a percent sign if one follows a boxed number."""
    is_percentage = _BOXED_NUMBER.fullmatch(box.content) and _PERCENT_AFTER.match(text, box.end)
    return box.content + r"\%" if is_percentage else box.content


def _with_plain_spaces(text: str) -> str:
    """Replaces LaTeX's spacing, the delimiters of formulas and bold markers by single spaces."""
    return re.sub(rf"(?:(?!\n){_SPACE})+", " ", text)


def _translate_between(text: str) -> str:
    """Translates the text between two boxes into English.

    The translation rules expect numbers on both sides, so zeros stand in for the boxes.
    """
    text = _with_plain_spaces(text).lower()
    # "of" (Dutch) and "o" (Spanish, Italian) mean "or".
    if text.strip() in ("of", "o"):
        return "or"
    return with_spaces(in_english(f"0 {text.strip(' ')} 0"))[1:-1]


# The following code finds the answer in a response that has no \boxed{}.

# NEGATION, CORRECT and INCORRECT have no capture groups, so that other patterns can include them.
NEGATION = r"(?:\b(?:not|no|never|neither|nor|none|cannot)\b|n['’]t\b)"
CORRECT = r"\b(?:correct|right|true|best)\b"
INCORRECT = (
    rf"(?:\b(?:incorrect|wrong|false)\b"
    rf"|(?:\b(?:is|ca))?{NEGATION}(?: be)?(?: the)? (?:{CORRECT}|answer\b))"
)

# Matches the field "answer" of a JSON object or a Python dict.
_FIELD = re.compile(
    r"""["'](?:(?:final|correct)[_ ]?)?answer["']\s{0,9}:\s{0,9}"""
    r"""(?:"((?:[^"\\\n]|\\.){1,500})"|'([^'\n]{1,500})'|(\[[^\[\]{}]{1,500}\]"""
    # A value without quotes may be invalid JSON, such as 1,000 and 3 or 4.
    r"|[-\w.+/](?:[-\w.+/]|(?:, ?| or | and | )(?=-?\d))*))",
    re.IGNORECASE,
)
_STATED = re.compile(
    r"\b(?:answers?|ans)\b(?:\s{1,9}(?:to|for|in|of)\b[^.\n:$\\=]{0,80}?)?[\s*_]{0,9}"
    r"(?:(?:\b(?:is|are)\b|\b(?:would|must|should|will) be\b|[:=：])[\s*_]{0,9}[:：]?|\n)[*_]{0,3}"
    r"|\b(?:correct|right|best) (?:option|choice) is:?|答案(?:是|为|為)?[\s*]{0,3}[:：]?"
    # A Markdown heading above more text, such as "#### Step 2", states no answer.
    r"|####(?!(?<![^\n]####) \*{0,2}(?:\d\. \*{0,2})?"
    r"(?!option|choice|final result: (?![a-z]{3})\S)"
    r"[a-z]{3,20} \w[^\n]{0,100}\n\s{0,9}\S)",
    re.IGNORECASE,
)
# Matches a sentence with two numbers, in which the first is not the answer, such as 3天后还剩42个
# ("after 3 days, 42 remain").
_TWO_NUMBERS = rf"[ *]{{0,9}}\d{{1,9}} ?{LETTER}{{2}}[^\d\n.,。，]{{0,60}}\d"
# Matches "the answer is" in languages other than English. It matches only if a value follows, or if
# the remaining text has no number. In other cases the phrase may be a heading above the
# calculation, or the result may come later in the sentence.
_STATED_ABROAD = re.compile(
    rf"{ANSWER}[\s*_]{{0,9}}(?:{IS}[ *]{{0,3}}[:：]?|[:：—](?!{_TWO_NUMBERS}))[*_]{{0,3}}"
    r"(?=[ *]{0,9}(?:[$\\(]|-?\d)(?![^\n=]{0,80}[-+*×·/x] ?\d[^\n=]{0,40}=)|\D{1,200}\Z"
    rf"|[ *]{{0,9}}{BOUND} ?\d)"
    r"|(?:故|应|所以|[,，] ?)选(?= ?\$?(?:\\mathrm\{)?[A-J](?![A-Za-z]))|[【\[]答案[】\]][:：]?"
)
# Matches an "or" before "the answer is", which makes that answer a second guess.
_SECOND_GUESS = re.compile(r"\bor +(?:the )?(?:final )?$", re.IGNORECASE)
# Matches words that reject the answer after them, as in "wrong answer: 5" and "I doubt if the
# answer is 5".
_DISOWNED = re.compile(
    rf"(?:\b(?:wrong|incorrect)|(?:\bif|{NEGATION} (?:think|believe)) the) \Z", re.IGNORECASE
)
# Matches the end of a remark on an earlier answer, such as "so the answer is correct".
_REMARK = re.compile(r"(?<=is )(?:indeed )?(?:correct|helpful)(?:[.!]|$)", re.MULTILINE)
FILLER = re.compile(
    r"(?:(?:therefore|thus|hence|then|simply|just|now|approximately|about|roughly|exactly|indeed"
    r"|equal to|given by|option|choice|the)\b[,:]?\s*)+",
    re.IGNORECASE,
)
# An exclamation mark before an operator is a factorial, and an ellipsis continues a list. A name
# may begin with an abbreviation, as "St. Louis" does.
_SENTENCE_END = re.compile(
    r"(?<!\\)(?:(?<!\bRs)(?<!\bapprox)|(?=\. [A-Z]))"
    r"(?<!^(?:St|Mt|Dr|Mr|Ms))(?<!^Mrs)"
    r"(?<!, \.\.)(?!! (?:[-+*/=×] (?![a-z]{3,20}\b(?!\())|\\cdot|\\times))"
    r"[.!?](?=[\s*\"]|$)|[。।]|\n"
)
_CLAUSE = re.compile(
    r",?(?<!\s)\s+(?:because|since|as|so|which|therefore|hence|but|given that|(?:and\s)?not)\s"
    r"|,\s+(?!and\b|or\b)[a-z]{2,}\s(?![-+] )"
    rf"|[,，] ?(?!{OR}|{AND})(?=[a-z]{{0,20}}[{FOREIGN}])"
)
_PAIRS = (("{", "}"), (r"\begin", r"\end"), (r"\[", r"\]"), (r"\(", r"\)"))
_WORDS_AND_FORMULAS = re.compile(
    r"\$\$.+?\$\$|(?<!\\)\$(?:[^$\n\\]|\\.)+\$|\\\(.+?\\\)|\\\[.+?\\\]"
    # A set or an interval, such as {3, 7} and [0, 1).
    r"|\\?[({\[][-\d./ ]{1,30}(?:,[-\d./ ]{1,30}){1,20}\\?[)}\]][.,]?"
    # A list of numbers.
    r"|(?<=[^\W\d] )-?[\d./]{1,30}(?:, -?[\d./]{1,30}){1,20}(?=,? (?:and|or) -?\d|\s*\Z)"
    r"|[^\s$]+|\$",
    re.DOTALL,
)
# Matches an ordinary word, as opposed to the name of a function or a product of variables.
PROSE = re.compile(
    r"(?<![\\A-Za-z{])(?:(?!(?:sin|cos|tan|cot|sec|csc|log|exp|and|sqrt|mod)\b)[A-Za-z]{3,}"
    rf"|(?:so|it|is|we|to|of|in|at|by|as|an|on|if|he|be)\b)|(?-i:[{FOREIGN}])",
    re.IGNORECASE,
)
# Matches a token that is mathematical notation rather than a word.
_MATH = re.compile(
    r"(?:[^A-Za-z\\]|\\(?:[A-Za-z]+|[^A-Za-z])|\bsqrt\b|(?<![A-Za-z\\])[A-Za-z]{1,2}(?![A-Za-z]))+"
)
_HAS_NUMBER = re.compile(r"\d|^\$.|^\\[(\[]|[√π¼-¾⅐-⅞]")
_PERCENT = re.compile(r"per ?cent|pct|%", re.IGNORECASE)
# Matches a bare result after an equation, such as the last 7 in `3*4=12 12-5=7 7`. A three-digit
# result does not match, because it may be a group of thousands, as in 10 000.
_AFTER_EQUATION = re.compile(r"=[^=]*\d\s+(-?(?!\d{3}\b)\d+(?:\.\d+)?)$")
# Matches a number and the thing that it counts: `10 rabbits`, `3 red apples`.
_COUNT = (
    r"(?<![\d.,/-])-?\d[\d,./]*"
    r"(?: (?!(?:in|is|are|was|were|of|at|on|for|to|by|from|than|with|when|if|or|and|but|so|per|each"
    r"|left|total|altogether|together|remaining|overall|equals|makes|gives)\b)[A-Za-z][A-Za-z'-]*){1,2}"
)
_COUNTS = re.compile(rf"{_COUNT}(?:, {_COUNT}){{0,9}},? and {_COUNT}")
# Matches a number whose digits are grouped by spaces: 2 500 000.
_GROUPED = re.compile(r"(?<![\d.,])[1-9]\d{0,2}(?:[ \xa0\u202f]\d{3}){1,6}(?!\d)")
# Matches the first "apples" in `3 apples or 7 apples`, where both numbers have the same unit. It
# does not match in `2 hours or 120 minutes`.
_SAME_UNIT = re.compile(
    rf"(?<=\d) ({LETTER}{{4}}|{LETTER}{{1,3}}(?!{LETTER})){LETTER}{{0,20}}"
    r" ?,? +(?=or +\S{1,20} \1)"
)
_OPERATORS = frozenset("+-*/^=<>×÷·−±≈≤≥")
# These (pattern, replacement) rules rewrite numbers that are partly in words, such as "3 and a
# half" and "negative 3".
_REWRITES = (
    (re.compile(r"(?<=\d) and (?:a|one)[ -]half\b"), " 1/2"),
    # Rewrite "3 and 1/2 cups" as the mixed number "3 1/2 cups". The unit shows that 3 and 1/2 are
    # not two separate answers.
    (re.compile(r"(?<=\d) and(?= \d/\d\d? [a-z]{3,12}s\b)"), ""),
    (re.compile(r"(?<=\d) x (?=10\^)"), r" \\times "),
    (re.compile(r"(\d(?: [a-z]{1,12})?), not -?\d+(?:[.,/]\d+)*(?=[a-z ]{0,12}\.?$)"), r"\1"),
    (re.compile(r"\b(?<![Nn]on-)[Nn]egative (\$|\\\(|)(?=\d)"), r"\1-"),
    (re.compile(r"\bplus or minus (\$|\\\(|)(?=\d)"), r"\1±"),
    (re.compile(r"(^|\b(?:is|was|be|equals|get) )[Mm]inus (\$|\\\(|)(?=\d)"), r"\1\2-"),
)
_OPERATOR_COMMANDS = (r"\times", r"\cdot", r"\div", r"\pm", r"\over")
_FRACTION = r"(?:\d{1,9} ?[/⁄] ?\d|\\[dt]?frac|[¼-¾⅐-⅞])"
# Matches a space inside a single value: `3 1/2`, `2 \sqrt{3}`, `3 x 10^5`, `2 : 3`, `2\pi h`.
_SPACE_IN_VALUE = re.compile(
    r"(?<=[\d})π])[^\S\n]{1,3}"
    rf"(?:(?:\$|\\\()?(?:{_FRACTION}|\\?(?:sqrt|pi\b)|[√π])|[x:] \d)|(?<=[\d}})] [x:]) \d"
    r"|(?:(?<=\\pi)|(?<=π)) [b-zB-HJ-Z](?![A-Za-z])"
)
# Matches words that negate the next number, such as "not", or make it part of a larger value, such
# as "3 out of".
_BINDS_NUMBER = re.compile(
    r"(?:(?<!\S)(?:[\d./]+ (?:plus|minus|times|over|out of|(?:divided|multiplied) by)"
    r"|(?<!from )\d+ to|(?:square|cube) root of)"
    rf"|(?i:\w*(?!no\b){NEGATION})\*{{0,2}}(?: be| equal(?: to)?)?)\s+\Z"
)
_CALLED_INCORRECT = re.compile(rf"(?: [a-z]+)? (?:is |(?=isn)){INCORRECT}(?:[.,]|$)")


class Statement(NamedTuple):
    """An answer that a response states without a box."""

    phrase: str  # the answer as stated, such as "January 5" or "x^2+1"
    # The number or formula inside `phrase`, if `phrase` also contains words. If `phrase` is just
    # the response's last line, this may come from an earlier line.
    expression: str | None


def stated_answer(section: str) -> Statement | None:
    """Returns the last answer in a text without a box, or None if there is none."""
    if statement := explicit_statement(section):
        return statement
    end = _without_currency(section.strip()[-MAX_CHARS:])
    end = re.sub(r"\n[-*_]{3,}\Z", "", end).rstrip()  # Removes Markdown's horizontal rule.
    line = end.rpartition("\n")[2]
    line = line if _is_balanced(line) else ""
    end = with_spaces(in_english(end))
    if not PROSE.search(end):
        result = _AFTER_EQUATION.search(line)
        return Statement(result[1] if result else line or end, None) if end else None
    expression = _find_expression(end, last=True)
    return Statement(line, expression) if expression or 0 < len(line.split()) <= 3 else None


def explicit_statement(text: str) -> Statement | None:
    """Returns the answer after the last "the answer is", "answer:" or `####`, or None.

    The field `answer` of a JSON object counts too. Such phrases in the object's other fields are
    ignored.
    """
    markers = sorted([*_STATED.finditer(text), *_STATED_ABROAD.finditer(text)], key=re.Match.end)
    markers = [x for x in markers if not _DISOWNED.search(text, max(0, x.start() - 40), x.start())]
    markers = [x for x in markers if not _REMARK.match(text, x.end())] or markers
    fields = [*_FIELD.finditer(text)]
    if fields and (not markers or _is_before_end_of_object(markers[-1], fields[-1])):
        return _read_statement(_field_value(fields[-1]))
    if not markers:
        return None
    marker = markers[-1]
    before = text[max(0, marker.start() - 20) : marker.start()]
    if len(markers) > 1 and _SECOND_GUESS.search(in_english(before)):
        marker = markers[-2]
    return _read_statement(text[marker.end() :])


def _is_before_end_of_object(marker: re.Match[str], field: re.Match[str]) -> bool:
    """Returns whether a marker stands before the brace that closes the object of a JSON field."""
    rest = marker.string[max(marker.start(), field.end()) :]
    return rest.count("}") > rest.count("{")


def _field_value(field: re.Match[str]) -> str:
    """Returns a JSON field's value without quotes and escapes.

    A JSON parser is not used, because it would fail on most LaTeX.
    """
    value = re.sub(r"[\"']", "", field[3]) if field[3] else field[1] or field[2]
    value = re.sub(
        r"\\u(?![dD][89a-fA-F])([\da-fA-F]{4})", lambda code: chr(int(code[1], 16)), value
    )
    return re.sub(r'\\([\\"/])', r"\1", value)


def _read_statement(text: str) -> Statement | None:
    """Reads the answer at the beginning of a text, up to the end of its clause."""
    rest = _without_currency(text[:MAX_CHARS].lstrip())
    rest = _GUESS.sub(r" or \1", rest)
    phrase = _cut(_cut(rest, _SENTENCE_END), _CLAUSE)
    if filler := FILLER.match(phrase):
        phrase = phrase[filler.end() :]
    if not phrase.strip(" *_.:$"):
        return None
    return Statement(phrase, _find_expression(with_spaces(in_english(phrase)), last=False))


def _cut(text: str, boundary: re.Pattern[str]) -> str:
    """Cuts a text at the first match of the regex `boundary` outside formulas and braces."""
    for match in boundary.finditer(text):
        before = text[: match.start()]
        if before.strip() and _is_balanced(before):
            return before
    return text


def _is_balanced(text: str) -> bool:
    double = text.count("$$")
    single = text.count("$") - text.count(r"\$")
    return double % 2 == single % 2 == 0 and all(text.count(a) == text.count(b) for a, b in _PAIRS)


def _without_currency(text: str) -> str:
    """Removes dollar signs that mean money and do not open a formula, as in `$18 every day`."""

    def replace(sign: re.Match[str]) -> str:
        return "$" if sign[2] == "$" and not PROSE.search(sign[1]) else ""

    return re.sub(r"(?<![\\$])\$(?=(\d[^$\n]*)(\$|\n|$))", replace, text)


def _find_expression(text: str, last: bool) -> str | None:
    """Returns the first or last number or formula in a sentence, or None.

    It includes everything that operators join to it. It has several numbers if the text lists them,
    as in `9 chickens and 10 rabbits`.
    """
    text = _SAME_UNIT.sub(" ", unwrap_text(text))
    text = _GROUPED.sub(lambda grouped: "".join(grouped[0].split()), text)
    if counts := _find_counts(text, last):
        return counts
    has_words = PROSE.search(text)
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    matches = [*_WORDS_AND_FORMULAS.finditer(text)]
    tokens = [match[0] for match in matches]
    has_number = [bool(_HAS_NUMBER.search(t)) and _is_math(t) for t in tokens]
    if not any(has_number) or not has_words:
        return None
    start = len(tokens) - 1 - has_number[::-1].index(True) if last else has_number.index(True)
    end = start + 1
    while end < len(tokens) and _are_joined(matches, end):
        end += 1
    while start > 0 and _are_joined(matches, start):
        start -= 1
    prefix = _binding_words(text[: matches[start].start()], text[matches[end - 1].end() :])
    if percent := _PERCENT.match(" ".join(tokens[end : end + 2])):
        end += 1 + percent[0].count(" ")
        if " ".join(tokens[end : end + 2]).startswith(("or more", "or less")):
            end += 2
    elif changes_number(tokens[end:], several="and" in tokens[start:end]):
        end = len(tokens)
    elif _BOUND_OR_SCALE.match(" ".join(["0", *tokens[end:]])):
        end = len(tokens)
    return prefix + " ".join(tokens[start:end])


def _binding_words(before: str, after: str) -> str:
    """Returns the words that change the meaning of a number, such as "3 out of " or "not ".

    `before` and `after` are the texts on both sides of the number.
    """
    if _CALLED_INCORRECT.match(after):
        return "not "
    words = _BINDS_NUMBER.search(before[-60:])
    return words[0] if words else ""


def _find_counts(text: str, last: bool) -> str | None:
    matches = list(_COUNTS.finditer(re.sub(r"[$*]|\\[()]", "", text)))
    if not matches:
        return None
    counts = matches[-1 if last else 0]
    outside = counts.string[counts.end() :] if last else counts.string[: counts.start()]
    return None if re.search(r"\d", outside) else counts[0]


def _is_math(token: str) -> bool:
    if token[0] == "$" or token[:2] in (r"\(", r"\["):
        return True
    return _MATH.fullmatch(token) is not None and not PROSE.search(token)


def _are_joined(tokens: list[re.Match[str]], i: int) -> bool:
    """Returns whether tokens i - 1 and i belong to the same expression.

    Examples are `x = 5`, `3 1/2` and `3 and 7`.
    """
    before = tokens[i - 1][0]
    after = tokens[i][0]
    if after in ("and", "or") or before in ("and", "or"):
        first = i - 1 if after in ("and", "or") else i - 2
        around = [token[0] for token in tokens[first : first + 3]]
        return len(around) == 3 and all(_is_math(t) and re.search(r"\d", t) for t in around[::2])
    has_operator = before[-1] in _OPERATORS or after[0] in _OPERATORS
    has_command = before in _OPERATOR_COMMANDS or after in _OPERATOR_COMMANDS
    is_one_value = _SPACE_IN_VALUE.match(tokens[i].string, tokens[i - 1].end())
    return (
        bool(has_operator or has_command or is_one_value) and _is_math(before) and _is_math(after)
    )
