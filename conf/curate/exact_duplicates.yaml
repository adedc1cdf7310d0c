# @package curate.exact_duplicates
# Removes questions that equal an earlier one; case and white space count only if the answers differ.
_target_: rlzoo.cli.curate.duplicates.exact_duplicates
_partial_: true
