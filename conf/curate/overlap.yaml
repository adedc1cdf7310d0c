# @package curate.overlap
# Removes questions of evaluation sets, copied or reworded. Add your own: +curate.overlap.suites.NAME.path=FILE
defaults:
  - /data@suites.math500: math500
  - /data@suites.minerva: minerva
  - /data@suites.olympiad: olympiad
  - /data@suites.aime24: aime24
  - /data@suites.amc23: amc23
  - _self_
_target_: rlzoo.cli.curate.overlap.Overlap
reworded: true           # false: removes only copies
