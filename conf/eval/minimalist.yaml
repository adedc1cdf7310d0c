# @package eval
# Evaluation of Minimalist (arXiv:2504.11343): avg@16 on three suites
defaults: [math500, minerva, olympiad, _self_]
# k, temperature and length: paper; top_p and end_of_turn: code
math500: &paper {k: 16, temperature: 1.0, top_p: 1.0, max_response_tokens: 4096, math_verify: true, end_of_turn: eos_token}
minerva: *paper  # as in the paper
olympiad: *paper  # as in the paper
