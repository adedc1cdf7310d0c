"""Answers in other languages than English, and the forms of public training sets. Rows of the
tables: a reference answer, responses that are correct for it, and responses that are wrong."""

import time

import pytest

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.extraction import shorten
from rlzoo.rewards.math.verdicts import verdict
from rlzoo.rewards.parts import repetition


def boxes(*answers):
    return [rf"\boxed{{{answer}}}" for answer in answers]


OR = "或 或者 还是 または 또는 или oder ou o oppure أو या หรือ veya atau hoặc lub ή or".split()
# fmt: off
GUESSES = [
    ("9", [], [rf"$\boxed{{4}}$ {word} $\boxed{{9}}$" for word in [*OR, "of", "/", "，"]]),
    ("9", [], [rf"\[\boxed{{4}} \quad \text{{ {word} }} \quad \boxed{{9}}\]" for word in OR]),
    ("9", [], boxes(*(rf"4 \text{{ {word} }} 9" for word in OR), *(f"4 {word} 9" for word in OR))),
    ("4", [], boxes(*(rf"4 \text{{ {word} 9}}" for word in OR), "4个或9个", "4到9", "4 bis 9")),
    ("9", [], [f"Total: 4 {word} 9." for word in OR]),
    ("4, 9", boxes(*(rf"x=4 \text{{ {word} }} x=9" for word in OR),
     "x=4或x=9", "4和9", "4 и 9"), []),
    ("4, 9", [r"$\boxed{4}$ und $\boxed{9}$", r"\boxed{4}和\boxed{9}",
     "Las raíces son 4 y 9."], []),
    (
        "9",
        [r"\boxed{4}, or rather \boxed{9}", r"\boxed{4}不对，应该是\boxed{9}",
         "It takes 540 seconds or 9 minutes."],
        [r"\boxed{4} or maybe \boxed{9}", r"\boxed{4}个或者是\boxed{9}个", r"\boxed{4}か\boxed{9}",
         r"可能是\boxed{4}，也可能是\boxed{9}", r"\boxed{4} Äpfel oder vielleicht \boxed{9} Äpfel",
         "答案是4或9", "一共有4个或9个苹果。", "Ответ: 4 или 9", "There are 4 apples or 9 apples.",
         "The answer is 4 or the answer is 9.", "Es 4 o 9.", "The roots are 4, 9.", "所以不是9。",
         "Die Antwort ist 4, oder 9.", "답은 4 또는 9입니다.", "答えは4か9です。"],
    ),
    ("4", [r"\boxed{4} or 400%.", r"\boxed{4} or 240 minutes"],
     [r"\boxed{4} 或 9", r"\boxed{4} or 9."]),
    ("9", [], [r"\boxed{4}. Or \boxed{9}", "\\[\\boxed{4}\\]\no\n\\[\\boxed{9}\\]"]),
    ("0.5", [r"\boxed{\frac12} 或 \boxed{0.5}", r"\boxed{50\%} oder \boxed{0.5}"], []),
    ("50000", [], boxes("3万或5万") + ["答案是3万或5万"]),
]
SCALES = [
    ("60000", boxes("6万", r"6\text{万元}", "6萬", "6만", "60 тысяч", "60 mil", "六万")
     + ["一共有6万人。", "답은 6만 원입니다."], boxes("6亿", "6千", "6万以上")),
    ("6万", boxes("60000", "6", "60千", r"6\text{ 万}"), boxes("6亿", "6千", "7万")),
    ("6", boxes("6万元", "6千米", "6千克"), []),
    ("6000", boxes("6千"), boxes("6千米")),
    ("4000000", boxes(r"4 \text{ Millionen}", "4 millions", "4 millones", "4 млн", "400万", "4百万",
     r"4\text{ milhões de reais}", "40 lakh", "40 लाख", "4 مليون", "4 juta", "4 ล้าน")
     + ["Es sind 4 Millionen Euro."], boxes("4 Milliarden", "4 million or more")),
    ("2500000", boxes("2,5 Millionen", r"2{,}5\text{ Mio.}", "2 million 500 thousand"), []),
    ("120000000", boxes("1亿2000万", "1.2億", "1억 2천만", r"1\text{亿}2000\text{万}"), []),
    ("3000000000", boxes("3 mil millones", "3 milliards", "30亿"), boxes("3 Billionen")),
    ("3万", [r"\boxed{3}万元", r"\boxed{30} mil"], [r"\boxed{3}亿元"]),
    ("35", boxes("三十五"), boxes("五十三")),
]
BOUNDS = [
    (
        "8",
        ["Er braucht mindestens 8 Busse.", "至少需要8辆车。", r"综合以上，\boxed{8}"],
        boxes(r"8\text{个以上}", "8以下", "8 이상", "8未満", r"8\text{ или больше}", "8 oder mehr",
              r"8 \text{ ou plus}", r"8\text{ o más}", r"8\text{ ou menos}", "8 أو أكثر", "8或更多",
              "8 या अधिक", "8 trở lên", "至少8", r"\text{mindestens } 8", "大于8", "8个半")
        + ["答案是8个以上。", "所以结果大于8。", "Ответ: не менее 8", "Es sind mehr als 8.",
           r"$\boxed{8}$以上", r"\boxed{8} or more."],
    ),
    ("8", ["Cevap 8'dir.", "La risposta è 8, perché 2 per 4."],
     boxes("8多", "8より大きい", "8보다 크다", "8的平方", "8的倍数")),
    ("8以上", boxes(r"8 \text{ or more}", "8 以上"), boxes("8", "8以下")),
]
SEPARATORS = [
    ("3.5", boxes("3{,}5", "3,5", r"3{,}5\text{ кг}", "3{,}50") + ["Es sind 3,5 Liter."], []),
    ("3,5", boxes("7/2", r"\frac{7}{2}", "3{,}5", "5, 3"), boxes("35", "3")),
    ("375", [], boxes("0{,}375", "0,375")),
    (r"\frac38", boxes("0{,}375", "0,375", r"37,5\%", r"37{,}5\text{ Prozent}", "8分の3"), []),
    ("1234.5", boxes("1.234,5", "1.234{,}5", r"1\,234{,}5", "1 234,5", "1{,}234.5"), []),
    ("2.500.000", boxes("2500000", "2{,}500{,}000")
     + ["Il y a 2 500 000 habitants."], boxes("2.5")),
    ("100000", boxes("1,00,000", "1{,}00{,}000"), []),
    ("1,23,456", boxes("456, 23, 1"), []),
    ("3", boxes("3,00"), boxes("3,0")),
    ("2500", boxes("2{,}500"), boxes("2.500")),
    ("0.5x+1.25", boxes("0{,}5x + 1{,}25"), []),
]
STATEMENTS = [
    ("6", ["So the distance is $2 I G=2 A I=6$.", "Thus $[A B C D E F]=6$.", "So OU = 6.",
           "So $x^{2} y z=6$.", "Hence k cannot be less than 6."], ["It is less than 6."]),
    ("2y-3", boxes("2 y -3"), []),
    (
        "42",
        ["Ответ: 42", "답은 42입니다.", "所以一共有42个苹果。", "答えは42です。", "คำตอบคือ 42",
         "उत्तर 42 है।",
         "الإجابة هي 42.", "答：3天后还剩42个。", "Die Antwort ist 42. Das sind 6 Gruppen.",
         "Antwort: Nach 3 Tagen hat er 42 Äpfel.", "Respuesta: 3 + 4 = 7. Luego quedan 42.",
         "La réponse est 42, car 6 fois 7.", "6×7=42（个）", "答案是42，因为每组有6个。",
         *boxes("42 años", "42 सेब", "42 яблока")],
        ["Ответ: 41", "42个苹果分给6人，每人7个。", "所以是-42。", "所以是负42。"],
    ),
    ("B", ["故选B。", "故选：B", "Ответ: B", "정답은 B입니다.", "【答案】: B <eoa>",
     r"所以 $p=8$, 故选 $\mathrm{B}$."], ["故选C。"]),
]
WORDS = [
    ("是", [*boxes("是", r"\text{是}", "是的"), "答案：是"], boxes("否", "不是", "是或否", "1")),
    ("Нет", [*boxes(r"\text{нет}"), "Ответ: нет."], boxes("да")),
    ("偶数", ["答えは偶数です。"], boxes("奇数")),
    ("Sí", boxes(r"\text{sí}"), boxes("No")),
]
PUBLIC_SETS = [
    (r"\[ P(x) = c(x+3) \text{ for any constant } c. \]", boxes("P(x)=c(x+3)"), []),
    ("The value is at least 3", [], boxes("3")),
    ("The least n is not 3", [], boxes("3")),
    ("All multiples of 3", [], boxes("3")),
    ("It is not 3", [], boxes("3")),
    ("g(x)=3x", boxes(r"g(x) = 3x \text{ for all } x \in \mathbb{R}", r"g(x)=3x \quad \forall x",
     r"g(x)=3x, \text{ for every real number } x", r"g(x)=3x \text{ für alle } x > 0"),
     boxes(r"g(x) = 2x \text{ for all } x")),
    (r"f(n) = n+1 \text{ for all } n \in \mathbb{N}", boxes("f(n)=n+1"), boxes("f(n)=n")),
    (r"\{3, 7\}", ["The set is {3, 7}.", "The roots are 3, 7."], ["The set is {3, 8}."]),
    ("(3, 7)", ["So the point is (3, 7)."], ["So the point is (7, 3)."]),
    ("AD", boxes(r"A \text{ and } D", "A和D", r"\text{A}, \text{D}"), boxes(r"A \text{ and } C")),
]
# fmt: on
TABLES = {
    "guesses": GUESSES,
    "scales": SCALES,
    "bounds": BOUNDS,
    "separators": SEPARATORS,
    "statements": STATEMENTS,
    "words": WORDS,
    "public_sets": PUBLIC_SETS,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TABLES)
def test_verdicts_of_whole_and_shortened_responses(name):
    mistakes = []
    for reference, correct, wrong in TABLES[name]:
        for expected, responses in ((Verdict.RIGHT, correct), (Verdict.WRONG, wrong)):
            for response in responses:
                verdicts = {verdict(reference, response), verdict(reference, shorten(response))}
                if verdicts != {expected}:
                    mistakes.append(f"{response!r} for {reference!r} is not {expected.name}")
    assert not mistakes, "\n".join(mistakes)


def test_long_chinese_reference_is_unverifiable():
    reference = "先把两个三角形拼成一个平行四边形再求面积"
    assert verdict(reference, r"\boxed{拼成平行四边形}") is Verdict.UNVERIFIABLE


@pytest.mark.slow
@pytest.mark.parametrize(
    "unit", ["1万", "或", "答：", "1 ", "1{,}", "1, ", " or", "x for all ", "1以"]
)
def test_repeated_words_take_no_long_time(unit):
    text = unit * (18_000 // len(unit))
    started = time.process_time()
    for response in (text, rf"\boxed{{1}} {text}"):
        assert verdict("Evelyn", response) is Verdict.WRONG
    assert time.process_time() - started < 2


@pytest.mark.parametrize(
    "sentence", ["我们再算一次。", "もう一度計算します", "ลองคำนวณอีกครั้ง", "다시 계산해 봅시다. "]
)
def test_repetition_without_spaces_is_punished(sentence):
    once, often = repetition([], [sentence, sentence * 30], [])
    assert once == 0
    assert often < -0.8
