# @package curate.mix
# Samples a number of rows from each group, independently of their order.
_target_: rlzoo.cli.curate.rules.mix
_partial_: true
by: [level]              # columns whose values, joined by a slash, name a row's group
counts: ???              # required: rows of each group, such as {hard: 3000, easy: 1000}; other groups are removed
seed: 0                  # seeds the sample
