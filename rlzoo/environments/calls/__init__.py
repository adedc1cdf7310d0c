"""Reads tool calls in the syntax of a model's chat template.

The law is that a call which the template renders is read back as that call. `detection.py` renders
sample calls, takes a syntax from their text, and keeps it only if the law holds. No model is named.

The parsers of other libraries come second, for these reasons. transformers needs a
`response_template`, which few tokenizers have, and gives neither the place of a call nor the fault
of an invalid one. vLLM is optional, and its user must name the parser of each family.
"""
