#!/usr/bin/env bash
# Makes an empty .venv with pip: create_venv.sh [PYTHON]
# It needs the version in .python-version, the newest that vLLM supports. Without an argument it
# looks for that version on PATH, and otherwise asks uv for it.
set -eu
chosen=${1:-}
version=$(< "${BASH_SOURCE[0]%/*}/../.python-version")

candidates=("python$version" python3 python)
if [ -n "$chosen" ]; then
    candidates=("$chosen")
fi

supported=
for python in "${candidates[@]}"; do
    found=$("$python" -c 'import sys; print(*sys.version_info[:2], sep=".")' 2>/dev/null) || continue
    if [ "$found" = "$version" ]; then
        if "$python" -c 'import ensurepip' 2>/dev/null; then
            exec "$python" -m venv .venv
        fi
        supported=$python
    fi
done

if [ -n "$chosen" ] && [ -z "$supported" ]; then
    echo "PYTHON=$chosen is not Python $version. Name another one, or leave PYTHON out." >&2
elif command -v uv > /dev/null; then
    exec uv venv --seed --allow-existing --no-project --python "${supported:-$version}" .venv
elif [ -n "$supported" ]; then
    echo "$supported cannot make a virtual environment. Install its package python3-venv, or uv," \
        "which needs no root: https://docs.astral.sh/uv/" >&2
else
    echo "rlzoo needs Python $version, and PATH has none. Name one with PYTHON=/path/to/python," \
        "or install uv, which downloads one: https://docs.astral.sh/uv/" >&2
fi
exit 1
