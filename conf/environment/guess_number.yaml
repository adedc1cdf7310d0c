# A game over several turns: guess a number from hints
defaults: [tools, _self_]
target: rlzoo.environments.examples.GuessNumber  # a class whose public methods are tools
