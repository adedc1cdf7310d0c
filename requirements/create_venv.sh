#!/usr/bin/env bash
# Makes an empty .venv with pip: create_venv.sh [PYTHON]
# Without an argument it takes the oldest suitable Python on PATH, and otherwise asks uv for one.
set -eu
chosen=${1:-}

# Linux distributions build their Python with profile-guided optimization, and pyenv by default does
# not, so a run starts a seventh sooner with theirs. Packages that compile also need its headers.
is_complete_system_python() {
    "$1" -c 'import os, sys, sysconfig
has_headers = os.path.isfile(os.path.join(sysconfig.get_path("include"), "Python.h"))
sys.exit(not (sys.base_prefix == "/usr" and has_headers))' 2>/dev/null
}

candidates=()
if [ -n "$chosen" ]; then
    candidates=("$chosen")
else
    for name in python3.11 python3.12 python3.13 python3.14 python3 python; do
        while read -r path; do
            if is_complete_system_python "$path"; then
                candidates+=("$path")
            fi
        done < <(type -ap "$name")
        candidates+=("$name")
    done
fi

supported=
for python in "${candidates[@]}"; do
    if "$python" -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 15))' 2>/dev/null; then
        if "$python" -c 'import ensurepip' 2>/dev/null; then
            exec "$python" -m venv .venv
        fi
        supported=$python
    fi
done

if [ -n "$chosen" ] && [ -z "$supported" ]; then
    echo "PYTHON=$chosen is not Python 3.11 to 3.14. Name another one, or leave PYTHON out." >&2
elif command -v uv > /dev/null; then
    exec uv venv --seed --allow-existing --no-project --python "${supported:->=3.11,<3.15}" .venv
elif [ -n "$supported" ]; then
    echo "$supported cannot make a virtual environment. Install its package python3-venv, or uv," \
        "which needs no root: https://docs.astral.sh/uv/" >&2
else
    echo "rlzoo needs Python 3.11 to 3.14, and PATH has none. Name one with PYTHON=/path/to/python," \
        "or install uv, which downloads one: https://docs.astral.sh/uv/" >&2
fi
exit 1
