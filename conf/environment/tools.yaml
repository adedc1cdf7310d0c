# Custom tools: environment=MODULE.CLASS, or environment=tools "environment.tools=[MODULE.FUNCTION]"
_target_: rlzoo.environments.Environment
target: null             # a class as TRL's trainers take it: reset(**row), and public methods as tools
tools: []                # functions with type annotations and a docstring with `Args:`
max_turns: 8             # answers of the policy in a response; further calls are not answered
describe: true           # whether prompts describe the tools; false for a policy that knows them
max_result_chars: 2000   # characters of a tool's result; the rest is omitted
seconds: 60.0            # time limit of a call; beyond it the environment has failed
threads: 64              # calls at once in each process
max_failures: 0.1        # largest share of responses whose environment failed; beyond it the run stops
