# Runs the program in a response, isolated, against the tests of the question
defaults:
  - math
  - _self_
verdict: code              # a response is correct if its program passes all tests
parts:
  accuracy: null           # without the math verifier
  code:
    _target_: rlzoo.rewards.code.CodeReward
    weight: 1.0            # weight of this part in the sum
    column: auto           # the column of the data with the tests; auto: tests, test_list, input_output or others
    partial: false         # true: the share of passed tests; false: 1 for all, else 0
    max_tests: null        # tests of a program, the first ones; null: all
    isolation: full        # full, or limits: programs may then read your files and use the network
    seconds_per_program: 5.0  # processor time in a test, in wall time four times as long; all tests: ten times
    memory_mb: 512         # MiB by which each of its processes may grow
    max_processes: 16      # processes and threads of a program
    output_kb: 1024        # KiB that a program may print, unless more is expected, and of each of its files
    files_mb: 16           # MiB of all its files
    num_workers: auto      # programs that run at the same time; auto: available cores / processes, 1 to 16
    processes: ${trainer.devices}  # ranks on each machine, which share its cores
