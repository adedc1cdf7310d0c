#!/usr/bin/env bash
# Runs a command in a terminal of its own tmux server, then prints the terminal's text and ends with
# the command's exit code. The server's socket is tmux.socket in the working directory.
set -eu

own_tmux() { tmux -S tmux.socket -f /dev/null "$@"; }
trap 'own_tmux kill-server' EXIT

# The terminal stays open after the command, so that its text can be read.
script='"$@"; echo $? > exit_code; tmux wait-for -S ended; sleep 60'
own_tmux new-session -d -x 200 -y 50 sh -c "$script" - "$@"
own_tmux wait-for ended
own_tmux capture-pane -p -J -S -
exit "$(cat exit_code)"
