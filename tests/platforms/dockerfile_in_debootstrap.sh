#!/usr/bin/env bash
# Runs the Dockerfile's commands without Docker, in a fresh Debian root: `make test-dockerfile`.
#   dockerfile_in_debootstrap.sh FOLDER             makes the root anew in FOLDER/root
#   dockerfile_in_debootstrap.sh FOLDER COMMAND...  runs a command there; the checkout is /checkout
# Run it as root in a checkout on Debian 12, with debootstrap and a .venv. It writes only to FOLDER.
set -euo pipefail
# Mounts exist only in this namespace, and end with it.
[ -n "${HAS_OWN_MOUNTS:-}" ] || HAS_OWN_MOUNTS=1 exec unshare --mount --propagation private "$0" "$@"
ROOT=$(realpath -m "$1")/root
shift

# The ENV and WORKDIR instructions so far, as commands of the shell.
settings=:
in_root() {
    env -i HOME=/root PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
        SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt \
        chroot "$ROOT" sh -ec "$settings"'; exec "$@"' sh "$@"
}

mount_system() {
    mount -t proc proc "$ROOT/proc"
    mount --rbind /sys "$ROOT/sys"
    mount --rbind /dev "$ROOT/dev"
}

from() {
    [ "$1" = python:3.14-slim-bookworm ] || { echo "This script cannot imitate $1." >&2; exit 1; }
    rm -rf --one-file-system "$ROOT"
    mkdir -p "$ROOT"
    debootstrap --variant=minbase bookworm "$ROOT" > "$ROOT/../debootstrap.log"
    # The interpreter that made .venv stands in for the image's.
    python=$(.venv/bin/python -c 'import os, sys; print(os.path.realpath(sys.base_prefix))')
    mkdir -p "$ROOT$python"
    cp -a "$python/." "$ROOT$python"
    ln -s "$python/bin/python3.14" "$ROOT/usr/local/bin/python3.14"
    # The root reaches the package indexes as this machine does.
    rm "$ROOT/etc/apt/sources.list"
    for path in /etc/{apt/sources.list.d/debian.sources,hosts,pip.conf} /usr/local/share/ca-certificates; do
        [ ! -e "$path" ] || cp -rL --parents "$path" "$ROOT"
    done
    apt-config dump | sed -nE '/^Acquire::(Check-|https?::)/p' > "$ROOT/etc/apt/apt.conf.d/99host"
    mount_system
}

copy() {
    [ "$1" = ". ." ] || { echo "This script knows only COPY . ., not COPY $1." >&2; exit 1; }
    sed -n 's/^!//p' .dockerignore | tar -c --exclude __pycache__ -T - | in_root tar -x
}

# Without -r, read joins the lines that end with a backslash.
while read -u 3 instruction arguments; do
    case $instruction in
        ENV) settings+="; export $arguments" ;;
        WORKDIR) settings+="; mkdir -p $arguments; cd $arguments" ;;
        FROM | COPY | RUN)
            [ $# = 0 ] || continue
            echo "$instruction $arguments"
            case $instruction in
                FROM) from "$arguments" ;;
                COPY) copy "$arguments" ;;
                RUN) in_root sh -c "$arguments" < /dev/null ;;
            esac ;;
        *) echo "This script does not know the instruction $instruction." >&2; exit 1 ;;
    esac
done 3< <(grep -vE '^\s*(#|$)' Dockerfile)

if [ $# = 0 ]; then
    in_root python -c "import torch, vllm, deepspeed, rlzoo; print(torch.__version__, vllm.__version__)"
    in_root rlzoo --help
else
    mount_system
    mkdir -p "$ROOT/checkout"
    mount --bind . "$ROOT/checkout"
    in_root "$@"
fi
