"""Translates words that affect an answer's meaning, such as "or more", into English.

Other examples are "or" and "million".

The rest of the verifier knows these words only in English, and treats any other word after a number
as a unit. Each list has words separated by `|`; a final `*` stands for an ending of up to six
letters.

Greek words and some short words are treated as variables. So `5 pommes` equals 5, but `5 ans` does
not.
"""

import re

# Unicode ranges, for use in the character classes of regular expressions.
_HAN_AND_KANA = "\u3041-\u30fa\u30fc-\u30ff\u3400-\u9fff"
_SOUTHEAST_ASIAN = "\u0e01-\u0eff\u1000-\u109f\u1780-\u17ff"  # Thai, Lao, Burmese, Khmer
# In these scripts, no space separates a word from a number.
UNSPACED = f"{_HAN_AND_KANA}{_SOUTHEAST_ASIAN}\uac00-\ud7af"
# Letters and vowel signs other than A to Z. Greek letters are left out, because they are
# mathematical symbols.
FOREIGN = f"À-ÖØ-öø-ɏ\u0400-\u06d3\u06d5-\u06ff\u0900-\u0963\u0970-\u0dff\u1e00-\u1eff{UNSPACED}"
LETTER = f"[A-Za-z{FOREIGN}]"


def any_of(words: str) -> str:
    """Returns a regular expression that matches any of the `|`-separated words, longest first.

    The expression has no groups. It ignores case, except in words of two Latin letters: "OU" may
    name a line segment.
    """
    spaced = []
    unspaced = []
    for word in sorted(words.split("|"), key=len, reverse=True):
        if re.match(f"[{UNSPACED}]", word):
            unspaced.append(word)
        elif word.isascii() and len(word) <= 2:
            spaced.append(f"(?-i:{word})")
        else:
            spaced.append(re.escape(word).replace(r"\*", r"[^\W\d_]{0,6}"))
    whole_words = rf"(?<![\\A-Za-z{FOREIGN}])(?i:{'|'.join(spaced)})(?!{LETTER})"
    return f"(?:{'|'.join([whole_words, *unspaced])})"


OR = any_of(
    "or|oder|bzw.|beziehungsweise|ou|ou bien|o bien|oppure|lub|albo|nebo|alebo|sau|vagy"
    "|eller|veya|ya da|yahut|atau|hoặc|ή|или|либо|або|чи|أو|او|یا|או|या|अथवा|অথবা|বা|কিংবা|లేదా"
    "|அல்லது|किंवा|或|或者|或是|还是|還是|抑或|亦或|要么|也可能|也许|或许|または|又は|もしくは"
    "|あるいは|それとも|또는|혹은|아니면|이거나|거나|หรือ"
)
_PERHAPS = any_of(
    "maybe|perhaps|possibly|else|also|vielleicht|auch|peut-être|quizá*|tal vez|talvez|forse"
    "|возможно|может быть|可能|也许|是|为|아마"
)
# These foreign words for "or" also have other meanings, so they are translated only between two
# values.
_SHORT_OR = any_of("ó|hay|au|tai|vai|ili|ya|か|이나|나")
AND = any_of(
    "und|sowie|et|oraz|och|og|ve|és|și|dan|và|και|и|і|та|و|और|तथा|এবং|ও|మరియు|மற்றும்|和|与|與"
    "|及|以及|と|および|及び|와|과|및|그리고|และ"
)
_TO = any_of("bis|à|hasta|até|до|إلى|تا|से|sampai|đến|到|至|から|〜|에서|부터|ถึง")
_MORE = any_of(
    "mehr|größer|höher|plus|davantage|más|mas|mayor|mais|maior|più|więcej|daha fazla|fazla*|lebih"
    "|nhiều hơn|hơn|zaidi|больше|более|выше|більше|أكثر|اكثر|بیشتر|יותר|अधिक|उससे अधिक|ज़्यादा|ज्यादा"
    "|বেশি|更多|更大|มากกว่า"
)
_LESS = any_of(
    "weniger|kleiner|moins|menos|menor|meno|mniej|daha az|kurang|ít hơn|меньше|менее|ниже|менше"
    "|أقل|اقل|کمتر|פחות|कम|उससे कम|কম|更少|更小|น้อยกว่า"
)
_UPWARDS = any_of(
    "trở lên|ke atas|en adelante|से अधिक|से ज़्यादा|से ज्यादा|以上|超え|이상|초과|ขึ้นไป"
    "|より大き|より多|보다 크|보다 큰|보다 많"
)
_DOWNWARDS = any_of(
    "trở xuống|ke bawah|से कम|以下|以内|以內|未満|未滿|이하|미만|이내|ลงมา"
    "|より小さ|より少な|보다 작|보다 적"
)
_MORE_THAN = any_of(
    "more than|greater than|mehr als|größer als|plus de|plus que|más de|mayor que|mais de"
    "|maior que|più di|lebih dari|больше|более|больше чем|свыше|أكثر من|大于|大於|多于|超过|超過"
    "|不少于|不小于|不低于|มากกว่า"
)
_LESS_THAN = any_of(
    "less than|fewer than|weniger als|kleiner als|moins de|moins que|menos de|menor que|meno di"
    "|kurang dari|меньше|менее|меньше чем|أقل من|小于|小於|少于|不到|不足|不超过|不大于|不多于"
    "|น้อยกว่า"
)
_AT_LEAST = any_of(
    "at least|mindestens|wenigstens|au moins|al menos|por lo menos|como mínimo|pelo menos"
    "|no mínimo|almeno|en az|setidaknya|ít nhất|не менее|не меньше|как минимум|минимум|على الأقل"
    "|कम से कम|至少|最少|少なくとも|적어도|최소|อย่างน้อย"
)
_AT_MOST = any_of(
    "at most|höchstens|au plus|a lo sumo|como máximo|no máximo|al massimo|en fazla|не более"
    "|не больше|максимум|على الأكثر|至多|最多|多くとも|최대|อย่างมาก"
)
BOUND = f"(?:{_AT_LEAST}|{_AT_MOST})"
_NOT = any_of("nicht|pas|no es|não é|non è|не|ليس|不是|不等于|不为|并非|ไม่ใช่")
_IF = any_of(
    "wenn|falls|sofern|lorsque|cuando|quando|если|при|إذا|यदि|अगर|如果|若|のとき|の場合|만약"
)
_FOR_ALL = any_of(
    "für alle|für jedes|pour tout|pour tous|para todo*|para cualquier|per ogni|для всех|для любого"
    "|для любых|对所有|对于所有|对任意|对于任意|对一切"
)
_PERCENT = any_of(
    "prozent|pour cent|por ciento|por cento|percento|procent*|persen|phần trăm|процент*|بالمئة"
    "|بالمائة|प्रतिशत|শতাংশ|パーセント|퍼센트|เปอร์เซ็นต์"
)
_DOZEN = any_of("dutzend|douzaine*|docena*|dúzia*|dozzin*|дюжин*|दर्जन|ダース")
# Words for "is" in various languages, which come before the value in a sentence such as "The answer
# is 5".
IS = any_of(
    "is|are|was|were|be|equals|ist|sind|lautet|beträgt|est|sont|vaut|es|son|é|são|è|sono|adalah|là"
    "|ni|to|равно|равен|равна|будет|составляет|это|هو|هي|है|হল|হলো|是|为|為|等于|は|은|는|คือ"
)
ANSWER = any_of(
    "antwort|endergebnis|ergebnis|réponse|réponse finale|résultat|respuesta|respuesta final"
    "|respuesta correcta|resultado|resposta|resposta final|risposta|risposta finale|risultato"
    "|antwoord|odpowiedź|odpověď|svar|cevap|yanıt|jawaban*|đáp án|đáp số|câu trả lời|jibu|απάντηση"
    "|ответ|відповідь|الإجابة|الاجابة|الجواب|پاسخ|جواب|תשובה|התשובה|उत्तर|जवाब|উত্তর|సమాధానం"
    "|பதில்|答|答え|回答|解答|正解|故选|应选|답|정답|คำตอบ"
)
_YES = re.compile(any_of("yes|ja|oui|sí|sì|sim|evet|да|نعم|हाँ|हां|是|是的|はい|예|네|ใช่"))
_NO = re.compile(any_of("no|nein|non|não|hayır|нет|لا|नहीं|否|不是|いいえ|아니요|아니오|ไม่ใช่"))

# Words that multiply the number before them, keyed by their power of ten.
_SCALES = {
    2: "hundred|hundert|сотен|сотни|सौ|百|백|ร้อย",
    3: "thousand|tausend|tsd|mille|mil|mila|duizend|tysi*|tys|bin|ribu|nghìn|ngàn|elfu|тысяч*|тыс"
    "|тисяч*|ألف|الف|آلاف|هزار|אלף|हज़ार|हजार|হাজার|千|천|พัน",
    4: "万|萬|만|หมื่น|vạn",
    5: "lakh|lakhs|lac|lacs|लाख|লাখ|লক্ষ|แสน",
    6: "million|millions|millionen|mio|millón|millon|millones|milhão|milhões|milion*|miljo*|milyon"
    "|juta|triệu|миллион*|млн|мільйон*|مليون|ملايين|میلیون|מיליון|मिलियन|ล้าน",
    7: "crore|crores|करोड़|करोड|কোটি",
    8: "亿|億|억",
    9: "billion|billions|milliard*|mrd|miliard*|miljard*|millardo*|bilhão|bilhões|milyar|miliar|tỷ"
    "|tỉ|миллиард*|млрд|мільярд*|مليار|مليارات|میلیارد|מיליארד|अरब",
    12: "trillion|trillions|billionen|billón|billones|trilhão|trilhões|trilyon|triliun|триллион*"
    "|трлн|تريليون|兆|조",
}
ENGLISH_SCALES = {"trillion": 12, "billion": 9, "million": 6, "thousand": 3, "hundred": 2, "ten": 1}
_SCALE_WORDS = {power: re.compile(any_of(words)) for power, words in _SCALES.items()}
# Matches a scale word, except as the prefix of a Chinese unit: 千米 is a kilometre, 兆瓦 a
# megawatt and 百分点 a percentage point.
_SCALE = rf"(?![百千兆][米克瓦卡焦帕伏赫字分升牛欧]){any_of('|'.join(_SCALES.values()))}"
_NUMBER = r"\d{1,15}(?:[.,]\d{1,15}){0,5}"
_TEXT = r"\\(?:text[a-z]{0,6}|mbox|mathrm)\s?\{"
_GAP = rf"(?:[\s~$]|\\[,;: )]|{_TEXT}){{0,6}}"
_WRAPPED_SCALE = re.compile(rf"{_TEXT}\s?((?:{_SCALE}\s?){{1,3}})\}}")
_SCALED = re.compile(rf"(?<![\d.,])({_NUMBER})({_GAP})((?:{_SCALE}\s?){{1,3}})")
# Matches a number that mixes digits and several scale words: 1亿2000万, 2 lakh 50 thousand, 3万500.
_COMPOUND = re.compile(
    rf"(?<![\d.,])(?:\d{{1,4}} ?(?:{_SCALE} ?){{1,3}}零?){{1,6}}"
    rf"\d{{1,4}}(?![.,]?\d)(?: ?{_SCALE}){{0,3}}"
)
_NUMERAL_PARTS = re.compile(rf"\d+|十|{_SCALE}")
_HAN_DIGITS = str.maketrans("一二两三四五六七八九", "1223456789")
_HAN_NUMERAL = re.compile(
    "(?=[一二两三四五六七八九十])(?:零?[一二两三四五六七八九]?[十百千万亿]){0,12}"
    "零?[一二三四五六七八九]?"
)

# _AFTER_VALUE matches the end of a value with its unit, and _BEFORE_VALUE the beginning of the next
# value.
_AFTER_VALUE = (
    rf"((?:[\d)}}\]$]|(?<![A-Za-z])[A-J])(?:[{UNSPACED}]{{1,3}}?|(?<=\d) {LETTER}{{3,20}})??,?)"
)
_BEFORE_VALUE = r"(?=[-−]?\d|\$|\\[(\[]|\\boxed|\\d?frac|[a-z](?:_\{?\d\}?)?\s?=|[A-J](?![A-Za-z]))"
# A comparison such as "less than" is not rewritten to "<" after one of these negations. The reason
# is that "It cannot be less than 5" may conclude a proof that the answer is 5.
_NOT_NEGATED = "(?<!not be )(?<!not )(?<!no )(?<!nicht )(?<!pas )(?<!не )"
_BEFORE_NUMBER = r"(?=[\s}]{0,3}(?:\$|\\\()?[-−]?\d)"


def _between_values(words: str, english: str) -> list[tuple[str, str]]:
    """Returns regex rules that translate a word, such as "or", that joins two values.

    The word may also stand alone in `\\text{...}`.
    """
    spaced = rf"(?:\s{{1,3}}{words}\s{{1,3}}|\s?(?=[{UNSPACED}]){words}\s?)"
    return [
        (rf"{_AFTER_VALUE}{spaced}{_BEFORE_VALUE}", rf"\1 {english} "),
        (
            rf"{_TEXT}(?:\s{words}\s|\s?(?![A-Za-z]\s?\}}){words}\s?)\}}(?=.)",
            rf"\\text{{ {english} }}",
        ),
    ]


def _between_numbers(letters: str, english: str) -> list[tuple[str, str]]:
    """Returns rules that translate one-letter words, such as Spanish "y".

    The rules apply only in positions where the letter cannot be a variable.
    """
    return [
        (
            rf"((?:\d(?: {LETTER}{{3,20}})?|\$|\\\)),?) [{letters}] (?=\d|\$|\\\()",
            rf"\1 {english} ",
        ),
        (rf"(=\s?-?[\d./]{{1,20}}) [{letters}] (?=[a-z]\s?=)", rf"\1 {english} "),
        (rf"{_TEXT} [{letters}] (?=\}}.|-?\d)", rf"\\text{{ {english} "),
    ]


_RULES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(\d{1,9})\s?(?:分之|分の|분의)\s?(\d{1,9}(?:\.\d{1,9})?)", r"\2/\1"),
        (rf"百分之\s?({_NUMBER})", r"\1%"),
        (r"(?:负|負|マイナス|마이너스|минус )(?=\d)", "-"),
        (r"(?<![\d.])(\d{1,9})个半", r"\1.5个"),
        (r"(?<=\d)\s?(?:的平方|の[二2]乗|의 제곱)(?![根米])", "^2"),
        (r"(?<=\d)\s?(?:的倍数|の倍数|의 배수)", r"\\cdot n"),
        (rf"(?<=\d)({_GAP})[多余](?=[个人元]?\s?(?:[}}。]|$))", r"\1 or more "),
        (r"(?<=\d)['’][dt][iıuü]r\b", ""),  # Removes the Turkish suffix for "is".
        (rf"(?<=\d)({_GAP}){_PERCENT}", r"\1 percent "),
        (rf"(?<=\d)({_GAP}){_DOZEN}", r"\1 dozen "),
        (rf"(?<=\d)({_GAP}){_IF}", r"\1 if "),
        (_FOR_ALL, " for all "),
        (rf"^(?:{_TEXT})?\s?{_AT_LEAST}[\s}}]{{0,3}}{_BEFORE_NUMBER}", ">= "),
        (rf"^(?:{_TEXT})?\s?{_AT_MOST}[\s}}]{{0,3}}{_BEFORE_NUMBER}", "<= "),
        (rf"\s?{OR}(?:,?\s?{_PERHAPS}){{0,2}},?\s?", " or "),
        (rf"(?:\bor|\b(?:o|ou|und|et|y|e)|и)\s{{1,3}}{_MORE}(?!\s?\d)", " or more "),
        (rf"(?:\bor|\b(?:o|ou|und|et|y|e)|и)\s{{1,3}}{_LESS}(?!\s?\d)", " or less "),
        (rf"(\d[^\d,.;:\n]{{0,20}}?){_UPWARDS}", r"\1 or more "),
        (rf"(\d[^\d,.;:\n]{{0,20}}?){_DOWNWARDS}", r"\1 or less "),
        (rf"(?:{_TEXT}\s?)?{_NOT_NEGATED}{_MORE_THAN}\s?\}}?{_BEFORE_NUMBER}", " > "),
        (rf"(?:{_TEXT}\s?)?{_NOT_NEGATED}{_LESS_THAN}\s?\}}?{_BEFORE_NUMBER}", " < "),
        (rf"(?:{_TEXT}\s?)?{_NOT}\s?\}}?{_BEFORE_NUMBER}", " not "),
        *_between_values(_SHORT_OR, "or"),
        *_between_values(AND, "and"),
        *_between_values(_TO, "to"),
        *_between_numbers("ou", "or"),
        *_between_numbers("yei", "and"),
        (r"(?<=\d) o (?=-\d)", " or "),
    )
]
_HAS_WORD = re.compile(r"(?<![\\A-Za-z])[A-Za-z]{2}|\s[eiouy]\s|[^\x00-\x7f]")
_PUNCTUATION = str.maketrans(
    {"。": ". ", "।": ". ", "۔": ". ", "，": ", ", "；": "; ", "：": ": ", "！": "! ", "？": "? "}
    | {"（": " (", "）": ") "}
)
_EDGE = re.compile(
    rf"(?<=[{UNSPACED}])(?=[^\s{UNSPACED}}}])|(?<=[^\s{UNSPACED}{{])(?=[{UNSPACED}])"
)
_WORDS = re.compile(
    rf"[{_HAN_AND_KANA}]{{1,2}}|[{_SOUTHEAST_ASIAN}]{{1,4}}|[^\s{_HAN_AND_KANA}{_SOUTHEAST_ASIAN}]+"
)


def in_english(text: str) -> str:
    """Translates words such as "or more" and "million" into English; keeps all other words."""
    if not _HAS_WORD.search(text):
        return text
    text = _WRAPPED_SCALE.sub(r" \1", text)
    text = _COMPOUND.sub(lambda numeral: str(_numeral_value(numeral[0])), text)
    text = _SCALED.sub(_with_english_scale, text)
    for pattern, replacement in _RULES:
        text = pattern.sub(replacement, text)
    return text


def with_spaces(text: str) -> str:
    """Converts punctuation to ASCII, and puts spaces around text in `UNSPACED` scripts.

    This separates a number from a word in Chinese or Thai, for example. `5km` stays unchanged.
    """
    if text.isascii():
        return text
    text = re.sub(r"(?<=\d)，(?=\d{3}(?!\d))", ",", text)
    text = re.sub(r"(?<=\d)：(?=\d)", ":", text)
    return _EDGE.sub(" ", text.translate(_PUNCTUATION))


def split_words(text: str) -> list[str]:
    """Splits a text into words.

    In Chinese and Japanese, two characters count as a word. In Thai and its neighbors, four letters
    do.
    """
    return _WORDS.findall(text)


def without_copula(text: str) -> str:
    """Removes the "is" that ends a sentence in Korean, Japanese and Hindi."""
    return re.sub(r"\s?(?:입니다|이다|です|である|है)$", "", text)


def comparable_word(text: str) -> str:
    """Lower-cases a verbal answer, and translates foreign "yes" and "no" into English."""
    text = without_copula(text).casefold()
    if _YES.fullmatch(text):
        return "yes"
    return "no" if _NO.fullmatch(text) else text


def in_digits(text: str) -> str:
    """Converts a Chinese numeral to digits, such as 三十五 to 35. Other text is unchanged."""
    if not _HAN_NUMERAL.fullmatch(text):
        return text
    return str(_numeral_value(text.translate(_HAN_DIGITS)))


def _power_of(word: str) -> int:
    if word == "十":
        return 1
    return next(power for power, words in _SCALE_WORDS.items() if words.fullmatch(word))


def _numeral_value(numeral: str) -> int:
    """Returns the value of a numeral made of digits and scale words, such as 1亿2000万.

    A scale word multiplies all smaller terms before it.
    """
    terms: list[int] = []
    for part in _NUMERAL_PARTS.findall(numeral):
        if part.isdigit():
            terms.append(int(part))
            continue
        scale = 10 ** _power_of(part)
        # Ten may stand without a digit, as in 一百十 (110).
        has_factor = terms and (scale > 10 or terms[-1] < 10)
        factor = terms.pop() if has_factor else 1
        while terms and terms[-1] < scale:
            factor += terms.pop()
        terms.append(factor * scale)
    return sum(terms)


def _with_english_scale(match: re.Match[str]) -> str:
    """Rewrites `2,5 Millionen` as `2.5 million`, and `3万` as `3 ten thousand`."""
    digits, gap, scales = match.groups()
    power = sum(map(_power_of, _NUMERAL_PARTS.findall(scales)))
    words: list[str] = []
    for word, exponent in ENGLISH_SCALES.items():
        while power >= exponent:
            words.insert(0, word)
            power -= exponent
    digits = re.sub(r"^(\d+),(\d\d?)$", r"\1.\2", digits)
    return f"{digits}{gap or ' '}{' '.join(words)} "
