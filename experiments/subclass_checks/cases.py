"""Each mistake of this study with its right form, and the correct methods."""

from experiments.subclass_checks import fixed_upstream as upstream
from experiments.subclass_checks import methods, mistakes, right_forms
from rlzoo import GRPO

RIGHT_FORMS: dict[type, type] = {
    mistakes.SingletonStd: GRPO,
    mistakes.LeaveOneOutSpike: right_forms.LeaveOneOutScaled,
    mistakes.AdvantagesAsWeights: right_forms.Unclipped,
    mistakes.ReturnStopsAtTool: GRPO,
    mistakes.DiscountsToolTokens: right_forms.DiscountsOwnTokens,
    mistakes.CentredColumns: right_forms.Unclipped,
    mistakes.EntropyWithoutGradient: right_forms.EntropyWithGradient,
    mistakes.ShadowedRatio: right_forms.SeparateRatios,
    mistakes.UnusedOption: right_forms.UsedOption,
    mistakes.OverflowingKL: right_forms.ClampedKL,
    upstream.CriticMean: upstream.CriticSum,
    upstream.MaskByPadId: upstream.MaskOfBatch,
    upstream.MaskedMeanSurrogate: upstream.SummedSurrogate,
    upstream.MeanOfTokens: upstream.MeanOfResponses,
    upstream.TemperedValues: upstream.PlainValues,
    upstream.KLAsBonus: upstream.KLAsPenalty,
    upstream.StdSwapped: upstream.StdAsNamed,
    upstream.WeightAroundClamp: upstream.ClampAroundWeight,
    upstream.KLWeightDetached: upstream.KLThroughWeight,
    upstream.ProximalUntempered: upstream.ProximalTempered,
    upstream.StridedGroups: upstream.EveryGroup,
    upstream.PartsWithNaN: upstream.PartsThatApply,
}
METHODS = [
    value
    for value in vars(methods).values()
    if isinstance(value, type) and value.__module__ == methods.__name__
]
KINDS = (
    dict.fromkeys(RIGHT_FORMS, "mistake")
    | dict.fromkeys(RIGHT_FORMS.values(), "right form")
    | dict.fromkeys(METHODS, "method")
)
