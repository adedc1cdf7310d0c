# @package eval
# Evaluation of GVM (arXiv:2505.02391): avg@8 on five suites; 7B models with temperature=0.7
defaults: [math500, minerva, olympiad, aime24, amc23, _self_]
# k, temperature and length: paper; top_p and end_of_turn: code
math500: &paper {k: 8, temperature: 1.0, top_p: 1.0, max_response_tokens: 3072, math_verify: true, end_of_turn: eos_token}
minerva: *paper  # as in the paper
olympiad: *paper  # as in the paper
aime24: *paper  # as in the paper
amc23: *paper  # as in the paper
