"""Finds the multiple-choice option that a response chooses if it has no boxed answer.

Mentioning an option does not choose it. The position of a letter in its clause decides: the letter
must stand alone, be called correct, or complete a statement. Any other clause chooses nothing, so
there is no need to list the many ways to reject an option.
"""

import re
from collections.abc import Iterator, Sequence
from enum import IntEnum
from functools import lru_cache
from itertools import islice, pairwise
from typing import NamedTuple

from rlzoo.rewards.math.extraction import CORRECT, INCORRECT, NEGATION
from rlzoo.rewards.math.languages import IS, with_spaces, without_copula
from rlzoo.rewards.math.options import CHECKED, Options, Question
from rlzoo.rewards.math.text_commands import unwrap_text

# Only this many characters on each side of an option's letter are read, which keeps the running
# time linear in the text's length.
CONTEXT = 300
# At most this many mentions of options are analysed, counted from the end. A text has more only if
# it repeats itself.
MAX_MENTIONS = 300

_MARKUP = re.compile(r"```\w*|[*`$\"“”\r]|\\[()\[\]]|</?[a-z]{1,12}>|(?<!\w)['_]+|['_](?!\w)")
_NOUN = r"(?i:\b(?:option|choice|answer|letter|statement)s?)"
_LETTER = re.compile(
    rf"(?:(?P<noun>{_NOUN}) ?|(?<![\w'’\\^°(\[]))(?P<bracket>[(\[])?"
    r"\b(?P<letter>[A-J]|(?(noun)(?![ai] (?!is))[a-j]|(?!)))"
    r"(?![\w'’({°]| ?=| - [A-Z] ?=|\.[A-Z]\.|-\w)(?P<close>[)\]])?"
)
_TOKEN = re.compile(r"-?\d+(?:[.,/]\d+)*|[^\W\d]+")
_JOINS_LETTERS = re.compile(r"[ ,(]*(?:(?:and|n?or)(?: \w+)?|to|[,/&+])? ?")
_SENTENCE_END = re.compile(r"(?<=[.!?])\s|\n")
_CONJUNCTION = r"\b(?:because|since|but|while|whereas|(?:al)?though)\b"
_THEREFORE = r"(?:\b(?:so|thus|hence|therefore)\b|[=-]>|[→⇒∴])"
_CLAUSE_END = re.compile(rf"[,;] |\band$|{_CONJUNCTION}|(?={_THEREFORE})", re.I)
_ADVERBS = r"(?: (?:\w+ly|also|indeed|thus|therefore|then|most|more)){0,2}"
_BE = r"(?:is|are|was|(?:must|should|would|will|has to|seems to|appears to) be|seems)"

# The following patterns match the text before an option's letter. Those that detect a choice list
# the accepted words, such as "choose" and "pick". A clause that uses an unlisted synonym chooses no
# option.
_LINE_START = re.compile(r"(?:\A|\n)[-•#>+ \t]*(?:\d\d?[.)] )?\Z")
_ANNOUNCES = re.compile(
    rf"(?:(?:^|{_THEREFORE} |\b(?:I|we)\b.{{0,15}})(?:choose|select|pick|(?:go|going) with)"
    rf"|(?:{_NOUN}|{CORRECT}) ?[-:=]|^(?:ans(?:wer)?|final|{CORRECT}|{_THEREFORE})"
    rf"|(?:\b(?:answer|{CORRECT})\b.*|\b(?:the|my|final) {_NOUN}|\bit) {_BE})"
    rf"{_ADVERBS}[ :]*$",
    re.I,
)
_COPULA = re.compile(rf"(?:(?!to\b){IS}|['’]s){_ADVERBS}[ :]*$")
_LEADS_TO = re.compile(
    r"(?:\b(?:match|correspond|equal|close|near|align|lead|leav|left|give|get|support)\w*"
    rf"(?: us)?{_ADVERBS}(?: to| with| the)?|\banswer as|^or"
    rf"|\b(?:{_BE}|be|as) (?:.*(?:ed|n) (?:in|by)(?: the)?|(?:.* )?(?:an?|the) \w+ of)"
    r"|\bI(?:['’]d| would)? (?:say|think|guess)|\b(?:result|conclusion|solution|final) ?:"
    rf"|\b{_BE}\b.*:|\(|i\.e\.?|{_THEREFORE}|^\w+ly)$",
    re.I,
)
_CONCLUDES = re.compile(rf"{_THEREFORE}|\b(?:this|which) is$", re.I)
_SUPPOSES = re.compile(r"\b(?:if|whether|unless|suppose|assum\w+|might|may)\b", re.I)
_DENIES = re.compile(rf"{NEGATION}|{INCORRECT}|\b(?:except|least|worst)\b|[✗✘❌]", re.I)

# The following patterns match the text after an option's letter.
_ENDS_CLAUSE = re.compile(
    rf" ?(?:$|[.,;:!(){{}}–—✓✔✅]|- |{_CONJUNCTION}|(?:as|which|and not|rather|instead)\b)"
)
# Matches the text after "A" or "I" if that letter is an English word and not an option.
_IS_WORD = re.compile(rf" (?!(?:{_BE}|and|n?or|as)\b|{_CONJUNCTION})[a-z]")
_OTHER_TEXT = re.compile(r" ?(?!(?:is|are|was|has|does|can|would|must|should)\b)[(\[]?[-+\w\\]")
# An optional aside between a subject and its verb, in brackets or commas.
_REMARK = r"(?: ?\([^()]*\)|[,:] .*?,)?"
_IS_CORRECT = re.compile(
    rf"{_REMARK}(?: {_BE}{_ADVERBS}(?: (?:the|my|our))?{_ADVERBS} (?:{CORRECT}|(?:final )?answer\b)"
    rf"|{_ADVERBS} (?:(?:would )?(?:best|most)|correctly|fits|matches)\b)"
    rf"|[ :|]*{CORRECT}[ |]*$",
    re.I,
)
_IS_INCORRECT = re.compile(
    rf"(?:{_REMARK}[ :.–—-]*|[a-z ,]* but (?:it )?)(?:{_BE}{_ADVERBS} )?{INCORRECT}", re.I
)
_IS_THE_ONE = re.compile(rf"{_REMARK} {_BE} the (?:only|one|most|\w+est)\b")
# Matches the start of a clause about the remaining options.
_OTHERS_ARE = re.compile(r"\b(?:others|other \w+|the rest) are\b")
# Matches a next sentence that retracts the option, such as "No, that is wrong".
_TAKES_BACK = re.compile(
    rf"\W*(?:\w+, )?(?:no[,.!]|(?:(?:but )?(?:this|that|it)\b[^.,\n]{{0,20}})?"
    rf"{INCORRECT}(?!:| \w+s\b| \w+:))",
    re.I,
)
# Matches a choice and its link to a clause that rejects other options: "I pick B and C is wrong".
_CHOICE_BEFORE_REJECTION = re.compile(
    r"(\b(?:choose|select|pick) (?:option )?[A-J])(?:,? and|,)"
    rf"(?= [A-J](?: is|(?:, [A-J]){{0,8}},? and [A-J] are) {INCORRECT})"
)


class Claim(IntEnum):
    """How strongly a clause supports a multiple-choice option, from weakest to strongest."""

    INCORRECT = 0  # "D is wrong"
    NONE = 1  # no support, as in "We can rule out D"
    IMPLIED = 2  # implied support, as in "The mammal is B"
    CORRECT = 3  # "B is correct"
    CHOSEN = 4  # "I choose B"


class Mention(NamedTuple):
    """An occurrence of an option's letter in a text, or of joined letters such as "B or C"."""

    letters: str
    before: str
    # The text after the option's letter. If the option's wording follows the letter, as in "B.
    # whale", `after` starts after that wording.
    after: str
    begins_line: bool
    # Whether the letter is clearly an option, as in "(B)", "option B" and "B. whale". A bare letter
    # may be a variable.
    is_marked: bool
    # Whether a label such as "B." is followed by text that is not recognized as the wording of
    # option B in the question.
    has_other_text: bool

    @property
    def ends_text(self) -> bool:
        return not re.search(r"\w", self.after)

    @property
    def rest(self) -> str:
        """The rest of the sentence after the option's letter."""
        return _SENTENCE_END.split(self.after, maxsplit=1)[0].rstrip(". ")

    @property
    def is_label(self) -> bool:
        """Whether the option's letter labels a line, as in "B. whale" but not "B is wrong"."""
        return self.begins_line and (self.has_other_text or bool(_ENDS_CLAUSE.match(self.rest)))

    @property
    def answer(self) -> str:
        """The chosen letters as an answer string, such as "B" or "A, C".

        Text after a single letter is included if it differs from that option's text.
        """
        if self.has_other_text and len(self.letters) == 1 and not _LETTER.search(self.rest):
            return f"({self.letters}){self.rest}"
        return ", ".join(self.letters)


def stated_choice(text: str, question: Question) -> str | None:
    """Returns the multiple-choice answer that a text gives, such as "B" or "(B) 12", or None."""
    text = _CHOICE_BEFORE_REJECTION.sub(r"\1;", _without_markup(text))
    mentions = [*_find_mentions(text, question.options)][-MAX_MENTIONS:]
    asked = _SENTENCE_END.split(question.stem.strip())[-1][-CONTEXT:]
    listed = _listed_indices(mentions)
    claims = [(mention, _claim(mention, i in listed, asked)) for i, mention in enumerate(mentions)]
    # The question asks for the incorrect option, as in "Which statement is false?".
    if re.search(INCORRECT, asked, re.I):
        claims = _for_false_statement(claims)
    return _final_choice(claims)


def discusses_options(line: str, options: Options) -> bool:
    """Returns whether a line's last number is part of a remark about a multiple-choice option.

    Such a number is not the response's result.
    """
    text = _without_markup(line)
    for mention in _find_mentions(text, options):
        is_last = not re.search(r"\d", mention.after[len(mention.rest) :])
        if mention.is_marked and is_last and not re.search(r"\d", _sentence_before(mention)):
            return True
    return False


def _final_choice(claims: Sequence[tuple[Mention, Claim]]) -> str | None:
    """Returns the option that the text finally chooses and does not retract, or None.

    The last option that is explicitly chosen or called correct wins, even if another option is
    implied later.

    Several options that are only implied, or are called correct one after the other, form one
    answer with several letters.
    """
    # The options chosen so far, keyed by their letters.
    answers: dict[str, str] = {}
    strength = Claim.NONE
    for mention, claim in claims:
        if claim is Claim.INCORRECT:
            answers.pop(mention.letters, None)
        elif claim is strength and _adds_to_answer(mention, claim):
            answers[mention.letters] = mention.answer
        elif claim > Claim.IMPLIED or (claim is Claim.IMPLIED and len(answers) != 1):
            answers = {mention.letters: mention.answer}
            strength = claim
    if len(answers) > 1:
        return ", ".join(sorted({*"".join(answers)}))
    return next(iter(answers.values()), None)


def _adds_to_answer(mention: Mention, claim: Claim) -> bool:
    """Returns whether an option is chosen in addition to an earlier one, not in its place.

    A correction is recognized by the other words that come before it.
    """
    if claim is not Claim.CORRECT:
        # An option that is only implied, as in "The mammal is B", joins the answer only if it is a
        # single letter. Several letters may be the rejected options, as in "the others are A and
        # C".
        return claim is Claim.IMPLIED and len(mention.letters) == 1
    follows_verdict = re.search(rf"{CORRECT}\W+(?:and )?$", mention.before[-30:])
    return bool(mention.begins_line or follows_verdict or re.search(r" also| too", mention.rest))


def _for_false_statement(claims: Sequence[tuple[Mention, Claim]]) -> list[tuple[Mention, Claim]]:
    """Reinterprets what a response says about each option if asked for the incorrect one.

    If exactly one option is called incorrect, that option is the choice, unless the text explicitly
    chooses an option, as in "I choose B".
    """
    incorrect = {mention.letters for mention, claim in claims if claim is Claim.INCORRECT}
    if len(incorrect) != 1 or any(claim is Claim.CHOSEN for _, claim in claims):
        return [x for x in claims if x[1] is not Claim.INCORRECT]
    swapped = {Claim.INCORRECT: Claim.IMPLIED, Claim.CORRECT: Claim.NONE}
    return [(mention, swapped.get(claim, claim)) for mention, claim in claims]


# The following functions classify whether a clause chooses or rejects an option.


def _claim(mention: Mention, is_listed: bool, asked: str) -> Claim:
    """Returns how strongly the clause around a letter supports that option.

    Args:
        is_listed: whether the letter begins an item in a list of options.
        asked: the last sentence of the question, whose words an answer may repeat.
    """
    rest = mention.rest
    clause = _clause_before(mention)
    asks_negation = _DENIES.search(asked)
    if rest.endswith("?") or _SUPPOSES.search(clause[-30:]):
        return Claim.NONE
    if _IS_INCORRECT.match(rest):
        return Claim.INCORRECT
    if _DENIES.search(clause) and not (asks_negation and re.search(rf"\b{_BE}:?$", clause)):
        return Claim.NONE
    is_checked = mention.is_label and CHECKED.search(mention.after.partition("\n")[0])
    # In "I is true, II is not", the letter names a proposition and not an option.
    is_proposition = not mention.is_marked and rest.startswith(" is true")
    if is_checked or (_IS_CORRECT.match(rest) and not is_proposition):
        return Claim.CORRECT
    if _repeats_question(rest, asked):
        return Claim.IMPLIED
    if is_listed or (_is_rejected(mention) and not asks_negation):
        return Claim.NONE
    if _IS_THE_ONE.match(rest):
        return Claim.IMPLIED if mention.is_marked or not clause else Claim.NONE
    return _claim_by_position(mention, clause)


def _repeats_question(rest: str, asked: str) -> bool:
    """Returns whether the words after an option's letter repeat the end of the question.

    An example is "B is the mammal" for the question "Which is a mammal?".
    """
    predicate, words = (
        [word for word in _TOKEN.findall(text.lower()) if word not in ("a", "an", "the")]
        for text in (_CLAUSE_END.split(rest)[0], asked)
    )
    return len(predicate) > 1 and words[-len(predicate) :] == predicate


def _is_rejected(mention: Mention) -> bool:
    """Returns whether the rest of the sentence, or the next one, rejects the option."""
    rest = mention.rest
    is_subject = _IS_THE_ONE.match(rest) or (mention.begins_line and not _clause_before(mention))
    return bool(
        (is_subject and _DENIES.search(_CLAUSE_END.split(rest)[0]))
        or re.search(INCORRECT, _OTHERS_ARE.split(_LETTER.split(rest)[0])[0], re.I)
        or _TAKES_BACK.match(mention.after, len(rest))
    )


def _claim_by_position(mention: Mention, clause: str) -> Claim:
    """Rates how strongly a text chooses an option, from the position of the option's letter."""
    if not (mention.has_other_text or _ENDS_CLAUSE.match(mention.rest)):
        return Claim.NONE
    if _ANNOUNCES.search(clause):
        return Claim.CHOSEN
    is_first = not re.search(r"\w", mention.before)
    is_last = not re.search(r"\w", mention.after.partition("\n")[2])
    # One or two words before the letter may be a heading such as "Ruled out:".
    has_heading = 0 < len(clause.split()) < 3
    if (
        mention.begins_line
        and (is_first or is_last)
        and not (has_heading or _COPULA.search(clause))
    ):
        return Claim.CHOSEN if mention.ends_text else Claim.IMPLIED
    if not _completes_statement(mention, clause):
        return Claim.NONE
    concludes = is_last and _CONCLUDES.search(_sentence_before(mention))
    return Claim.CHOSEN if concludes or (is_last and mention.begins_line) else Claim.IMPLIED


def _completes_statement(mention: Mention, clause: str) -> bool:
    """Returns whether an option's letter concludes its clause or is a sentence by itself."""
    if _COPULA.search(clause):
        return True
    if mention.ends_text and (mention.before.endswith(", ") or clause[-1:].isdigit()):
        # The letter ends the text after a comma or a number, as in "It is 12, option B."
        return True
    if not (mention.ends_text or mention.is_marked):
        return False
    sentence = _sentence_before(mention)
    # A contrast such as "not D but B" chooses the second letter.
    is_contrast = sentence.endswith(" but") and re.search(NEGATION, sentence)
    return bool(_LEADS_TO.search(clause) or is_contrast) or not (sentence or mention.rest)


def _sentence_before(mention: Mention) -> str:
    """Returns the text from the start of the sentence up to the option's letter.

    If a line ends in a colon, its sentence continues on the next line.
    """
    text = re.sub(r":[-•\s]+\Z", ":", mention.before)
    return _SENTENCE_END.split(text)[-1].rstrip(", ")


def _clause_before(mention: Mention) -> str:
    return _CLAUSE_END.split(_sentence_before(mention))[-1].strip(" #•")


def _listed_indices(mentions: Sequence[Mention]) -> set[int]:
    """Returns the indices of the option letters that only label items in a list of options.

    These begin lines in alphabetical order, whatever stands between those lines.
    """
    heads = [i for i, x in enumerate(mentions) if x.begins_line and (x.is_marked or x.is_label)]
    listed = set()
    for i, j in pairwise(heads):
        first = mentions[i]
        second = mentions[j]
        if first.letters < second.letters:
            opens_text = not first.before and not first.rest and second.rest
            closes_text = second.ends_text and first.rest and len(heads) == 2
            listed |= {k for k, is_apart in ((i, opens_text), (j, closes_text)) if not is_apart}
    return {i for i in listed if not re.search(r"\bis:$", _clause_before(mentions[i]))}


# The following functions find the letters of multiple-choice options in a text.


def _without_markup(text: str) -> str:
    text = _MARKUP.sub("", with_spaces(unwrap_text(text)))
    return without_copula(re.sub(r"[ \t]+", " ", text).strip("#. \n"))


def _find_mentions(text: str, options: Options) -> Iterator[Mention]:
    previous: Mention | None = None
    end = 0
    for match in _LETTER.finditer(text):
        start = match.start()
        letter = match["letter"].upper()
        is_word = match[0] in ("A", "I") and _IS_WORD.match(text, match.end())
        if start < end or is_word or (options and letter not in options):
            continue
        between = text[end:start]
        mention, end = _read_mention(match, options.get(letter, ""))
        if previous and _are_joined(previous, between, mention):
            letters = "".join(sorted({*previous.letters, letter}))
            mention = mention._replace(
                letters=letters, before=previous.before, begins_line=previous.begins_line
            )
        elif previous:
            yield previous
        previous = mention
    if previous:
        yield previous


def _are_joined(first: Mention, between: str, second: Mention) -> bool:
    """Returns whether two option letters form a list, such as "A and B".

    In "Unlike A, B is correct" and in "I choose B, and A is wrong" they do not.
    """
    is_contrast = between == ", and " and len(first.letters) == 1 and _DENIES.search(second.rest)
    begins_clause = (between == ", " or is_contrast) and second.after.startswith(" is ")
    return len(between) < 20 and bool(_JOINS_LETTERS.fullmatch(between)) and not begins_clause


def _read_mention(match: re.Match[str], option: str) -> tuple[Mention, int]:
    """Builds a `Mention` from a matched option letter; also returns where it ends."""
    text = match.string
    before = text[max(0, match.start() - CONTEXT) : match.start()]
    # Skip the option's text if it comes before the letter, as in "whale (B)".
    if match["bracket"] and option and before.lower().endswith(f"{option.lower()} "):
        before = before[: -len(option) - 1]
    end = _end_of_option(text, match.end(), option)
    has_own_text = end > match.end()
    begins_line = _LINE_START.search(before[-20:]) is not None
    has_period = begins_line and not has_own_text and text.startswith((".", ":"), end)
    end += has_period
    after = text[end : end + CONTEXT]
    is_label = bool(match["close"] or has_period)
    has_other_text = is_label and not has_own_text and bool(_OTHER_TEXT.match(after))
    if has_other_text and option and begins_line and after[:2].islower():
        # Lower-case text after an option's letter counts as an answer only if one of its first
        # three words is in that option's text. Otherwise it is read as a sentence about the option,
        # such as "B. lives on land".
        has_other_text = bool({*_tokens(option)} & {*_tokens(after)[:3]})
    is_marked = is_label or has_own_text or bool(match["noun"])
    return Mention(
        match["letter"].upper(), before, after, begins_line, is_marked, has_other_text
    ), end


@lru_cache(maxsize=1024)
def _tokens(text: str) -> list[str]:
    return _TOKEN.findall(_without_markup(text).lower())


def _end_of_option(text: str, start: int, option: str) -> int:
    """Returns the position after the text `option`, if that text occurs at `start`.

    Otherwise it returns `start`.
    """
    wanted = _tokens(option)
    tokens = [*islice(_TOKEN.finditer(text, start), len(wanted))]
    if not tokens or [token[0].lower() for token in tokens] != wanted:
        return start
    end = tokens[-1].end()
    is_question = len(wanted) > 3 and text.startswith("?", end)
    return end + (is_question or text.startswith((")", "}", "%"), end))
